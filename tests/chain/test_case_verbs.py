"""The verbs ``sentinel case`` on a real chain."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.court.examine import Examiner
from sentinel_market.keys import Keystore
from sentinel_market.wire.http_client import CoordinatorClient
from tests.chain.test_arbitration import ASK, BOND, FEE, Job, court_net, job, panel, rule
from tests.support.localnet import TOKEN, Actor, LocalNet
from tests.support.trial import Trial, coordinator_of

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
    assert "first `sentinel case execute" in home("case", "settle", "seat-0", short, code=2)
    assert "possible from" in home("case", "execute", "seat-0", short, code=3)
    planned = home.json("case", "appeal", "worker-0", short, "--dry-run")["transactions"]
    assert [one["function"] for one in planned] == ["appeal"]
    assert home.json("case", "show", short)["state"] == "appealable", "nothing was sent"
    appealed = home.json("case", "appeal", "worker-0", short)
    assert (appealed["bond"], appealed["fee"]) == (str(FEE + ASK // 10), str(FEE)) and appealed["until"] > 0
    assert "only a case that is appealable can be appealed" in home("case", "appeal", "worker-0", short, code=2)
    rule(job.reader, panel, case_id, "overturned", (0, 1))
    assert "anyone may `sentinel case execute" in home("case", "show", short)
    done = home.json("case", "execute", "seat-1", short)
    assert (done["state"], done["outcome"], done["slashed"]) == ("executed", "overturned", "0")
    assert "already" in home("case", "execute", "seat-1", short, code=2)
    settled = home.json("case", "settle", "seat-1", short)["settled"]
    assert [one.get("seat", one.get("member")) for one in settled] == [0, 1, 0, 1]
    assert "nothing is left to settle" in home("case", "settle", "seat-1", short)
    assert "executed (overturned, ruled overturned)" in home("case", "show", short)
    assert job.credits(job.workers[0]) == BOND
    assert job.reader.vault.stake_of(job.workers[0].account).total == 60 * TOKEN


@pytest.fixture(scope="module")
def heard(court_net: LocalNet, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Trial, Home]]:
    """A job with its file at a coordinator, and a home with one of its verifiers and one of its workers."""
    trial, folder = Trial(court_net, 8300), tmp_path_factory.mktemp("heard")
    home = Home(folder / "home", court_net, {"vera": trial.seats[0], "wanda": trial.workers[0]})
    with coordinator_of(court_net, folder) as coordinator:
        home.env["SENTINEL_COORDINATOR"] = coordinator.url
        yield trial, home


@pytest.mark.parametrize(("write", "kind"), [(Trial.evidence, "bad-compute"), (Trial.update, "bad-aggregate")])
def test_only_evidence_that_convicts_is_filed(heard: tuple[Trial, Home], tmp_path: Path, write: Any, kind: str) -> None:
    trial, home = heard
    command, before = ("case", "complain", "vera", trial.job_id, "--evidence"), trial.reader.court.cases()
    write(trial, tmp_path / "right", step=0, wrong=False)
    write(trial, tmp_path / "wrong", step=0, wrong=True)
    assert "you would lose the bond" in home(*command, tmp_path / "right", code=2)
    assert "ViolationCourt.complain" in home(*command, tmp_path / "wrong", "--dry-run")
    assert trial.reader.court.cases() == before
    case_id = home.json(*command, tmp_path / "wrong")["case"]
    shown = home.json("case", "show", case_id)
    assert (shown["kind"], shown["slot"], shown["state"]) == (kind, 1, "arbitrating")
    with CoordinatorClient(home.env["SENTINEL_COORDINATOR"]) as coordinator:
        assert Examiner(trial.reader, coordinator).examine(trial.reader.court.cases()[-1]).ruling == "upheld"
    trial.net.chain.warp(601)
    assert home.json("case", "execute", "wanda", case_id)["outcome"] == "inconclusive"


def test_only_a_false_record_is_complained_about(heard: tuple[Trial, Home]) -> None:
    trial, home = heard
    command = ("case", "complain", "wanda", trial.job_id)
    assert "either --record ID or --evidence" in home(*command, code=2)
    true = trial.post(trial.cheque(0, {trial.workers[0].account: 1})).record_id.hex()[:12]
    assert "you would lose the bond" in home(*command, "--record", true, code=2)
    false = trial.post(trial.cheque(1, {trial.submitter.account: TOKEN})).record_id.hex()[:12]
    assert f"0x{false}  step 1, 1.00 tokens, waiting" in home("job", "show", trial.job_id)
    assert f"case complain NAME {trial.job_id} --record 0x{false}" in home("job", "watch", trial.job_id, "--once")
    assert trial.reader.market.job(trial.job_id).open_cases == 0
    filed = home.json(*command, "--record", false)
    assert trial.reader.vault.stake_of(trial.workers[0].account).locked == 40 * TOKEN + int(filed["bond"])
    assert "seats 0, 2, 3: the signers of a record" in home("case", "show", filed["case"])
    assert "false-record" in home("verifier", "status", "vera")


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
