"""A swarm with local steps, sampled audits and a cheat, in which one of three verifiers is killed with open draws."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from sentinel_market.submitter import Client, Options
from sentinel_market.submitter.receipt import read_receipt
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.record import read_record
from testbed.models import write_model
from testbed.network import SUBMITTER, LabNetwork
from tests.e2e.test_tune import sentinel
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(1500)]

KILLED = "verifier-1"
STEPS = 16


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LabNetwork]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with LabNetwork(tmp_path / "network", verifiers=3) as network:
        for name, value in network.get_environment(SUBMITTER).items():
            monkeypatch.setenv(name, value)
        byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
        write_rows(tmp_path / "chats.jsonl", chat_rows(60))
        network.start_verifiers()
        network.start_worker("honest")
        attack = ["--attack", "nudge-gradient", "--from-step", "3"]
        network.start_worker("cheat", program=("lab", "worker", "start"), options=attack)
        network.wait_until_listed()
        yield network


def wait_until(network: LabNetwork, condition: Callable[[], object], interval: float = 2.0) -> None:
    while not condition():
        network.require_alive(except_for=["cheat"])
        time.sleep(interval)


def kill_with_open_draws(network: LabNetwork) -> set[str]:
    """Kill and restart a verifier, and return the digests of the updates that it still had to audit."""
    home = network.get_settings(KILLED).home
    wait_until(network, lambda: list(home.rglob("open.json")))
    (file,) = home.rglob("open.json")

    def read_draws() -> set[str]:
        return {draw["update"] for draw in json.loads(file.read_bytes())["draws"]}

    owed: set[str] = set()
    while not owed:
        wait_until(network, read_draws, interval=0.02)
        network.kill(KILLED)
        owed = read_draws()
        network.restart(KILLED)
    return owed


def test_the_draws_are_finished_and_the_warning_leads_to_a_clean_model(network: LabNetwork) -> None:
    options = Options(
        replicas=2,
        local_steps=2,
        steps=STEPS,
        batch_size=2,
        num_audits=3,
        num_verifiers=3,
        round_seconds=60,
        # No later checkpoint replaces the clean one. `keep_history` would also keep the updates of the open draws.
        checkpoint_steps=2 * STEPS,
    )
    killed, cheat = (network.identities[name].account for name in (KILLED, "cheat"))
    with Client() as client:
        job = client.post(client.quote("base", "chats.jsonl", options))
        owed = kill_with_open_draws(network)

        def is_settled() -> bool:
            history = job.history()
            is_owed = owed - {update.digest for proof, update in history.proofs if proof.verifier == killed}
            return history.job.has_ended and not is_owed and any(lease.slashed for lease in history.leases.values())

        wait_until(network, is_settled)
        history = job.history()
    assert history.job.recorded_steps == STEPS
    assert {lease.worker for lease in history.leases.values() if lease.slashed or lease.burnt} == {cheat}

    sentinel("job", "pull", str(job.number), "result")
    sentinel("job", "watch", str(job.number))
    pull, resume = re.findall("`sentinel (.*?)`", read_record(Path("result")).warnings[0])
    sentinel(*pull.split())
    assert read_receipt(Path("FOLDER")).unaudited == ()
    sentinel(*resume.split(), "--dry-run")
    sentinel(*resume.split(), "--yes", "--local", "--out", "clean")
    sentinel("model", "verify", "clean")
    assert not [log.name for log in network.directory.rglob("*.log") if "Traceback" in log.read_text()]
