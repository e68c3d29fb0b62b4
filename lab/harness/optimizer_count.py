"""The time of everything in a local step but its passes: loading the weights, clipping, quantization and AdamW.

The GPU's part is calculated for an RTX 4090, from the kernels that it launches on the simulated device at true size.
The host's part is measured on this machine. The simulated device is part of the tests, so use a checkout.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple

import torch

from lab.harness.step_count import SLOW_LAUNCH_SECONDS, time_kernel
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.layout import ParameterSpec, flat_size
from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.engine.steps.inputs import training_config
from sentinel_market.engine.steps.merge import Contribution, merge_updates
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import clip_gradient
from sentinel_market.estimates.memory import RESIDENT
from sentinel_market.estimates.placement import make_stage
from testbed.simulated_cuda import Gpu, Launch, call_on_gpu, trace_kernels

_MEASURED_WEIGHTS: Final = 1 << 25
_REPEATS: Final = 3


class HostTime(NamedTuple):
    """The seconds for each weight: on the clock, of all threads together, and of the calling thread alone."""

    wall: float
    cpu: float
    caller: float


@dataclass(frozen=True, kw_only=True)
class OptimizerCount:
    """The optimizer's share of a step. Times are in seconds.

    Attributes:
        syncs: The blocking copies, and the numbers that the host reads.
        copied_bytes: The bytes between the host and the GPU, in both directions.
        gpu: The time of the kernels and the copies. Each takes at least as long as its launch.
        host: The CPU time of the host's optimizer, which is its duration on one core.
    """

    launches: int
    syncs: int
    copied_bytes: int
    gpu: float
    host: float

    @property
    def seconds(self) -> float:
        """The time that the optimizer adds to a step."""
        return self.gpu + self.host


def count_optimizer(spec: TrainSpec, *, on_device: bool) -> OptimizerCount:
    """Count the optimizer of a run with one stage, on the GPU or on the host."""
    launches = call_on_gpu(Gpu(has_values=False, memory_gib=1024), _trace_step, spec, on_device=on_device)
    copies = [launch for launch in launches if launch.name in ("to_device", "to_host")]
    return OptimizerCount(
        launches=len(launches),
        syncs=len(copies) + sum(launch.name == "_local_scalar_dense" for launch in launches),
        copied_bytes=sum(launch.outputs[0].nbytes for launch in copies),
        gpu=sum(max(time_kernel(launch), SLOW_LAUNCH_SECONDS) for launch in launches),
        host=0.0 if on_device else flat_size(spec.model, 0, 1) * measure_host(spec.training.bits).cpu,
    )


def count_merge(spec: TrainSpec) -> float:
    """Return the seconds in which a GPU merges one update of each of the run's devices."""
    launches = call_on_gpu(Gpu(has_values=False, memory_gib=1024), _trace_merge, spec)
    return sum(max(time_kernel(launch), SLOW_LAUNCH_SECONDS) for launch in launches)


def _trace_merge(spec: TrainSpec) -> list[Launch]:
    size = flat_size(spec.model, 0, 1)
    update = quantize_gradient(torch.empty(size, device="cuda"), spec.training.bits)
    contributions = [Contribution(lambda: update)] * spec.parallelism.devices
    with trace_kernels() as launches:
        merge_updates(contributions, training_config(spec), size, device="cuda")
    return launches


def _trace_step(spec: TrainSpec, *, on_device: bool) -> list[Launch]:
    stage, config = make_stage(spec, 0, "cuda", group=RESIDENT), training_config(spec)
    weights = torch.empty(stage.size, device="cuda" if on_device else "cpu")
    stage.decay_mask = torch.empty_like(weights, dtype=torch.bool)
    state = Checkpoint(weights=weights, first_moment=weights, second_moment=weights, step=0)
    with trace_kernels() as launches:
        stage.load_weights(weights)
        for parameter in stage.trained_parameters:
            parameter.grad = torch.empty_like(parameter)
        if on_device:
            # Without values the norm is 0, so the product that clips a larger gradient is added here.
            gradient = quantize_gradient(stage.compute_gradient(config) * 0.5, config.bits)
            apply_gradient(stage, state, gradient, config=config, position=0)
        else:
            stage.accumulated_gradient()
    return launches


@cache
def measure_host(bits: int) -> HostTime:
    """Return the fastest of several steps of the host's optimizer, on a vector that is larger than the caches."""
    config = TrainingConfig(steps=9, learning_rate=1e-4)
    parameter = ParameterSpec("weight", (_MEASURED_WEIGHTS,), offset=0, decay=True, is_hidden_matrix=True)
    layout = StageLayout(ModelSection(name="vector"), 0, 1, [parameter])
    gradient = torch.randn(layout.size)
    state = Checkpoint.from_weights(gradient.clone())
    times = []
    for position in range(_REPEATS):
        starts = {clock: clock() for clock in (time.perf_counter, time.process_time, time.thread_time)}
        quantized = quantize_gradient(clip_gradient(gradient, 1.0)[0], bits)
        state = apply_gradient(layout, state, quantized, config=config, position=position)
        times.append(HostTime(*((clock() - start) / layout.size for clock, start in starts.items())))
    return min(times)
