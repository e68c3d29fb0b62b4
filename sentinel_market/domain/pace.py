"""How long the parts of a job may take on a slow, busy machine. These seconds are added to each fixed time limit."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.quote import stage_flops

SLOWEST_FLOPS: Final = 2 * 10**9
"""FLOPs per second: one core that twenty programs share."""
SLOWEST_LINE_BYTES: Final = 2 << 20
"""Bytes per second of the slowest network connection."""
LEAST_TOKENS: Final = 64
"""A pass with fewer tokens is not faster: it still reads all weights."""
LONGEST_SECONDS: Final = 1800
"""A larger job needs faster machines. Else one silent worker could hold it up for days."""


@dataclass(frozen=True, slots=True)
class Pace:
    """Whole seconds; all are 0 for a tiny model."""

    microbatch: int
    """Forward and backward through the largest stage."""
    step: int
    """The same for all microbatches of a step, on one machine."""
    transfer: int
    """The most that one verifier sends or receives at once: a sum of each replica, and two moments."""
    validation: int
    """The held-out loss."""

    @property
    def start(self) -> int:
        """Until a new worker has built its stage and has the weights."""
        return self.microbatch + self.transfer

    @classmethod
    def of(cls, spec: JobSpec) -> Pace:
        model, training, stages = spec.model, spec.training, spec.parallelism.stages
        flops, rows = stage_flops(model, stages), max(training.microbatch_size, LEAST_TOKENS // model.seq_len)
        microbatch = 3 * max(flops) * rows // SLOWEST_FLOPS
        activation = training.microbatch_size * model.seq_len * model.dim if stages > 1 else 0
        elements = (spec.parallelism.replicas + 2) * (model.trained_in_stage(stages) + activation)
        batches = -(-training.validation_sequences // training.microbatch_size)
        return cls(
            microbatch=min(LONGEST_SECONDS, microbatch),
            step=min(LONGEST_SECONDS, 3 * max(flops) * rows * training.microbatches // SLOWEST_FLOPS),
            transfer=4 * elements // SLOWEST_LINE_BYTES,
            validation=sum(flops) * rows * batches // SLOWEST_FLOPS,
        )
