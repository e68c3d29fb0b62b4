"""Plan a local run for an RTX 4090, and calculate the time of its passes from the kernels on the simulated device.

The whole model runs at true size, without values. The host launches a kernel every 30 µs, and waits at each blocking
copy. The GPU runs the kernels in order, each for as long as `step_count.time_kernel` says.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Final, NamedTuple
from unittest.mock import patch

import torch
from peft.tuners.lora import LoraLayer

from lab.harness.step_count import SLOW_LAUNCH_SECONDS, time_kernel
from sentinel_market.engine.compute.classes import apply_settings
from sentinel_market.engine.config.spec import DataSection, ModelSection, TrainSpec
from sentinel_market.engine.layers.layer_runner import LayerRunner
from sentinel_market.engine.steps.inputs import training_config
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.estimates.memory import RESIDENT
from sentinel_market.estimates.placement import make_stage
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunSources
from sentinel_market.train.planning import local
from sentinel_market.train.planning.plan import DataShape, PreparedRun, TrainRequest
from testbed.machines import MACHINES
from testbed.simulated_cuda import Gpu, Launch, trace_kernels
from testbed.simulated_cuda.inductor import generate_triton
from testbed.simulated_cuda.state import CONTEXT_BYTES

CARD: Final = Gpu(memory_gib=24, has_values=False)
BATCH_SIZE: Final = 32
SEQ_LEN: Final = 2048
_BLOCKING: Final = ("to_device", "to_host", "_local_scalar_dense")


@dataclass(frozen=True, kw_only=True)
class Variant:
    """The mechanisms with which a run is counted."""

    kept_layers: int
    device_optimizer: bool
    casts_inputs: bool = False
    is_compiled: bool = False


class PassCount(NamedTuple):
    """One microbatch: its launches, the seconds of its kernels and on the clock, and the GPU's peak memory."""

    launches: int
    kernel_seconds: float
    seconds: float
    peak_bytes: int


def plan_run(
    model: ModelSection, *, num_devices: int = 1, batch_size: int | None = BATCH_SIZE, sequences: int = 3200
) -> local.LocalPlan:
    """Return the plan for batches of full sequences. Call it in a process that sees the device."""
    request = TrainRequest(
        model=model,
        data=DataSection(digest="0" * 64, size=10**7, mean_length=SEQ_LEN),
        shape=DataShape(sequences=sequences, examples=sequences, mean_length=SEQ_LEN, validation_sequences=64),
        options=TrainOptions(batch_size=batch_size, steps=100, device="cuda"),
    )
    hardware = MACHINES["24gb"].model_copy(update={"gpu_bytes": CARD.memory_bytes - CONTEXT_BYTES})
    with (
        patch.object(local, "measure_hardware", return_value=hardware),
        patch.object(local, "local_devices", return_value=("cuda",) * num_devices),
    ):
        return local.plan_locally(PreparedRun(request=request, source=RunSources(), data=b""))


def count_pass(spec: TrainSpec, variant: Variant) -> PassCount:
    """Count a step's second microbatch, which compiles nothing, and adds its gradient to that of the first."""
    apply_settings()
    runner = LayerRunner(kept_layers=variant.kept_layers, is_compiled=variant.is_compiled)
    stage, config = make_stage(spec, 0, "cuda", group=RESIDENT, layer_runner=runner), training_config(spec)
    for module in stage.modules():
        if variant.casts_inputs and isinstance(module, LoraLayer):
            module.cast_input_dtype_enabled = True
    tokens = torch.ones(config.microbatch_size, SEQ_LEN, dtype=torch.int64)
    with generate_triton() if variant.is_compiled else nullcontext():
        for _ in range(2):
            with trace_kernels() as launches:
                stage.run_microbatch(Microbatch(tokens, tokens), config, tokens.numel())
    assert any(launch.name == "triton" for launch in launches) == variant.is_compiled
    # The optimizer holds three fp32 vectors and a mask between its steps.
    optimizer_bytes = 13 * stage.size if variant.device_optimizer else 0
    peak_bytes = CONTEXT_BYTES + optimizer_bytes + torch.cuda.max_memory_allocated()
    return PassCount(len(launches), sum(map(time_kernel, launches)), time_launches(launches), peak_bytes)


def time_launches(launches: Sequence[Launch]) -> float:
    """Return the seconds until the last kernel ends. A kernel waits for its launch, and for the kernel before it."""
    host = gpu = 0.0
    for launch in launches:
        host += SLOW_LAUNCH_SECONDS
        gpu = max(gpu, host) + time_kernel(launch)
        if launch.name in _BLOCKING:
            host = gpu
    return gpu
