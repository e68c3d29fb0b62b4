"""What verification asks of a worker's link and of all verifiers, from the job file alone. Arithmetic, no torch.

Costs are in forward passes of a frame's stage: a forward frame is 1, a backward frame 2, and whoever repeats a backward
frame does its forward again, 3. Honest workers after warm-up are assumed, so every replay agrees.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sentinel_market.domain.job_settings import PPM
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.quote import HONEST_FLAG_PPM, RECOMPUTE_PPM, ends_flops, stage_flops

REPEAT: Final = 4 / 3
"""Work of a repeated frame: the mean of 1 and 3, over that of 1 and 2."""
CROSS_AUDIT: Final = 0.25
"""Cross-audits, and whole-gradient audits, are this share of the audit share (docs/protocol.md, "Cross-audits")."""
FLOAT_BYTES: Final = 4
TENSORS_A_TOKEN: Final = 4
"""In and out, forward and backward: what a worker's link carries of the boundary tensors."""
CORE_GFLOPS: Final = 50.0
"""fp32 GFLOP/s of a verifier's core."""
CORE_GBYTES: Final = 1.0
"""GB/s of frames that such a core screens and hashes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class WorkerNeeds:
    """What one worker of ``tflops`` TFLOP/s asks of all verifiers together, and of its link."""

    tflops: int
    tokens_per_second: float
    audit_cores: float
    screen_cores: float
    mbits: float


def seat_share(spec: JobSpec) -> float:
    """Work of all seats, recomputes and audits of any kind: a share of all workers' computation."""
    late = spec.training.steps - 1
    audits, spot = spec.audit_ppm(late) / PPM, spec.spot_check_ppm(late) / PPM
    flags = HONEST_FLAG_PPM / PPM if spec.verification.policy != "none" else 0.0
    straight = RECOMPUTE_PPM / PPM if spec.parallelism.replicas >= 3 else 1.0
    flops = stage_flops(spec.model, spec.parallelism.stages)
    ends = ends_flops(flops) / (3 * sum(flops) * spec.training.microbatch_size)
    whole = CROSS_AUDIT * audits  # all that the replica did in the step, so nothing is done twice
    return ((audits + flags) * straight + CROSS_AUDIT * audits) * REPEAT + whole + ends * spot


def worker_needs(spec: JobSpec, tflops: int) -> WorkerNeeds:
    """Of a worker at the stage with the most FLOPs, which sets the pace of all."""
    model, stages = spec.model, spec.parallelism.stages
    heaviest = max(stage_flops(model, stages))
    tokens = tflops * 1e12 * model.seq_len / (3 * heaviest)
    activations = TENSORS_A_TOKEN * FLOAT_BYTES * (model.dim if stages > 1 else 1) * tokens
    # Once a step its gradient goes out and the new weights come in; it computes its part of the step's tokens.
    own_tokens = spec.step_tokens / spec.parallelism.replicas
    updates = 2 * FLOAT_BYTES * model.trained_in_stage(stages) * tokens / own_tokens
    return WorkerNeeds(
        tflops=tflops,
        tokens_per_second=tokens,
        audit_cores=seat_share(spec) * tflops * 1e3 / CORE_GFLOPS,
        screen_cores=activations / (CORE_GBYTES * 1e9) if spec.verification.policy != "none" else 0.0,
        mbits=8 * (activations + updates) / 1e6,
    )
