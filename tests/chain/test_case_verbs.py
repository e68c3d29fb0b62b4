"""The verbs ``sentinel case`` on a real chain."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.keys import Keystore
from tests.chain.test_arbitration import ASK, BOND, FEE, Job, court_net, job, panel
from tests.support.localnet import TOKEN, Actor, LocalNet

pytestmark = pytest.mark.chain
__all__ = ["court_net", "job", "panel"]


class Home:
    """A home folder with the identities of some actors."""

    def __init__(self, path: Path, net: LocalNet, actors: dict[str, Actor]) -> None:
        self.env = {"SENTINEL_HOME": str(path), "SENTINEL_PASSWORD": "pw"}
        net.network.save(path / "network.json")
        store = Keystore(path / "keys")
        store.directory.mkdir()
        for name, actor in actors.items():
            for kind, key in (("hot", actor.hot_key), ("cold", actor.cold_key)):
                store._write(store.path(name, kind), key._key.secret, "pw", True)  # type: ignore[arg-type]

    def __call__(self, *args: object, code: int = 0) -> str:
        result = CliRunner().invoke(cli, [str(arg) for arg in args], env=self.env)
        assert result.exit_code == code, result.output
        return result.output

    def json(self, *args: object) -> Any:
        result = CliRunner().invoke(cli, [*(str(arg) for arg in args), "--json"], env=self.env)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)


@pytest.fixture
def home(tmp_path: Path, court_net: LocalNet, job: Job) -> Home:
    workers = {f"worker-{index}": actor for index, actor in enumerate(job.workers)}
    seats = {f"seat-{index}": actor for index, actor in enumerate(job.seats)}
    return Home(tmp_path, court_net, {**workers, **seats})


def test_a_case_is_followed_by_its_verbs_from_appeal_to_the_last_wei(home: Home, job: Job, panel: list[Any]) -> None:
    assert "no cases" in home("case", "list", "--job", job.job_id)
    case_id = job.report(0, (0, 1), b"\x61" * 32)
    short = f"0x{case_id.hex()[:8]}"
    (line,) = home.json("case", "list", "--job", job.job_id)
    assert (line["case_id"], line["state"], line["slash_ask"]) == (f"0x{case_id.hex()}", "appealable", str(ASK))
    assert home.json("case", "list", "--job", 999) == []
    shown = home("case", "show", short)
    for part in (
        "appealable",
        "by seats 0, 1",
        "20.00 tokens asked for",
        f"case appeal NAME {short}",
        "4.00 tokens (2.00 tokens of it",
    ):
        assert part in shown
    assert home.json("case", "show", short)["appeal_bond"] == str(FEE + ASK // 10)
    assert "only a case that is collecting can be escalated" in home("case", "escalate", "seat-0", short, code=2)
    assert "first `sentinel case execute" in home("case", "settle", "seat-0", short, code=2)
    assert "possible from" in home("case", "execute", "seat-0", short, code=3)
    planned = home.json("case", "appeal", "worker-0", short, "--dry-run")["transactions"]
    assert [one["function"] for one in planned] == ["appeal"]
    assert home.json("case", "show", short)["state"] == "appealable", "nothing was sent"
    appealed = home.json("case", "appeal", "worker-0", short)
    assert (appealed["bond"], appealed["fee"]) == (str(FEE + ASK // 10), str(FEE)) and appealed["until"] > 0
    assert "only a case that is appealable can be appealed" in home("case", "appeal", "worker-0", short, code=2)
    job.rule(panel, case_id, "overturned", (0, 1))
    assert "anyone may `sentinel case execute" in home("case", "show", short)
    done = home.json("case", "execute", "seat-2", short)
    assert (done["state"], done["outcome"], done["slashed"]) == ("executed", "overturned", "0")
    assert "already" in home("case", "execute", "seat-2", short, code=2)
    settled = home.json("case", "settle", "seat-2", short)["settled"]
    assert [one.get("seat", one.get("member")) for one in settled] == [0, 1, 0, 1]
    assert "nothing is left to settle" in home("case", "settle", "seat-2", short)
    assert "executed (overturned, ruled overturned)" in home("case", "show", short)
    assert job.credits(job.workers[0]) == BOND
    assert job.reader.vault.stake_of(job.workers[0].account).total == 60 * TOKEN


def test_a_lone_report_is_escalated_or_ended(home: Home, job: Job, court_net: LocalNet) -> None:
    case_id = job.report(1, (2,), b"\x62" * 32)
    whole = f"0x{case_id.hex()}"
    assert "a reporter may" in home("case", "show", whole)
    assert home.json("case", "show", whole)["escalation_bond"] == str(ASK - BOND + FEE)
    assert "has not reported" in home("case", "escalate", "seat-0", whole, code=3)
    assert home.json("case", "escalate", "seat-2", whole)["added"] == str(ASK - BOND + FEE)
    court_net.chain.warp(601)
    assert home.json("case", "show", whole)["state"] == "inconclusive", "time alone decided"
    assert home.json("case", "execute", "seat-0", whole)["outcome"] == "inconclusive"
    home("case", "settle", "seat-0", whole)
    ended = job.report(1, (2,), b"\x63" * 32)
    court_net.chain.warp(601)
    assert "no quorum came" in home("case", "show", f"0x{ended.hex()}")
    assert home.json("case", "execute", "seat-0", f"0x{ended.hex()}")["state"] == "expired"
    assert "seat 2: bond settled" in home("case", "settle", "seat-0", f"0x{ended.hex()}")


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("0x12", "is no case id"),
        ("zzzzzz", "is no case id"),
        ("0x" + "1" * 65, "is no case id"),
        ("0xabcdef", "no case"),
    ],
)
def test_what_is_no_case_is_named(home: Home, text: str, part: str) -> None:
    assert part in home("case", "show", text, code=2)
