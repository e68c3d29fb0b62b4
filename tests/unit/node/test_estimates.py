"""Which jobs a worker is fast enough for, and the time for which it asks to be paid."""

from __future__ import annotations

from dataclasses import replace

from sentinel_market.node.estimates.machines import is_fast_enough, worker_seconds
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


def test_a_worker_with_room_for_the_activations_does_not_charge_for_recomputing_them() -> None:
    spec = llama_spec("8B", quantization="none", seq_len=2048, steps=1000, batch_size=64)
    spec = replace(spec, rounds=replace(spec.rounds, steps=20, seconds=1800))
    large_card = MACHINES["24gb"].model_copy(update={"gpu_bytes": 80 << 30})

    assert worker_seconds(spec, large_card) < 0.7 * worker_seconds(spec, MACHINES["24gb"])
