"""An agent's job from its quote to its verified result, through the real commands."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from sentinel_market.submitter import Client, JobHandle
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.weights import ADAPTER_FILE
from testbed import agents
from tests.integration.submitter.test_client import Submitter, sam, sentinel
from tests.unit.submitter.support import write_rows

__all__ = ["sam"]
pytestmark = [pytest.mark.chain, pytest.mark.soak]

METRIC = """
def secret(environments, **kwargs):
    return [game.secret for game in environments]
"""
TUNE = (
    "tune agent rows.jsonl --yes --objective grpo --beta 0.04 --metric metric.py:secret --steps 3 "
    "--batch-size 8 --group-size 4 --max-tokens 32 --max-tool-calling-iterations 2 --bits 8"
)


def test_a_network_trains_the_same_agent_as_this_machine(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.load_agent(Path("agent").absolute())
    write_rows(Path("rows.jsonl"), [{"prompt": f"Game {number}.", "noise": 9} for number in range(20)])
    Path("metric.py").write_text(METRIC)
    tune = (*TUNE.split(), "--environment", f"{agents.__file__}:Guess")
    sam.publish(sam.verifier, "verifier", private_submitters=("*",))
    sam.publish(sam.worker, "worker", private_submitters=("*",))
    post = Client.post

    def start_programs_and_post(*args: Any, **kwargs: Any) -> JobHandle:
        sam.market.start_verifier(sam.verifier)  # It would have replaced the listing that the quote needs.
        sam.market.start_worker()
        return post(*args, **kwargs)

    monkeypatch.setattr(Client, "post", start_programs_and_post)
    # Without the history, the last update may be deleted before its rollouts are read.
    sentinel(*tune, "--audit", "all", "--keep-history", "--open-tools", "--out", "network")
    sentinel(*tune, "--local", "--out", "local")

    sentinel("model", "verify", "network")
    assert "agents.py:Guess" in Path("network/README.md").read_text()
    for name in (ADAPTER_FILE, "rollouts/step-3.jsonl"):
        assert Path("network", name).read_bytes() == Path("local", name).read_bytes()
    assert read_record(Path("network")).metrics == read_record(Path("local")).metrics
