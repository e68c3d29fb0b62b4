"""Which jobs a worker is fast enough for."""

from __future__ import annotations

from dataclasses import replace

from sentinel_market.node.estimates.machines import is_fast_enough
from sentinel_market.protocol.job import RoundsSection
from testbed.machines import MACHINES
from testbed.shapes import llama_spec


def test_a_worker_refuses_a_job_that_would_drop_it_while_it_catches_up() -> None:
    spec = llama_spec("8B", quantization="nf4", seq_len=512, steps=100_000)

    def accepts(checkpoint_steps: int) -> bool:
        rounds = RoundsSection(steps=8, step_seconds=600, timeout_seconds=120, checkpoint_steps=checkpoint_steps)
        return is_fast_enough(replace(spec, rounds=rounds), MACHINES["24gb"])

    assert accepts(checkpoint_steps=10)
    assert not accepts(checkpoint_steps=100_000)
