"""Does a card hold a local step with streamed trained layers, and how fast is that step? All figures are calculated.

The job's own stage takes an update's second step, of 32,768 tokens on the simulated CUDA device.
It has the true width, but no values.
It runs with two layers and with three, and the other layers are extrapolated. Kernels take the time of an RTX 4090
(see `lab.harness.step_count`). Copies run at 10 GB/s in both directions together, and overlap only with the kernels
that the stage launches before it waits for those copies. The control lets no copy overlap.

The portable class is traced with its eager kernels, which need the most memory. They are not timed.

`--stages` traces the peaks of a pipeline instead: those of its first, its deepest and its last stage, with all their
layers, in two local steps.
"""

import argparse
import importlib
import json
import math
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final, cast
from unittest.mock import patch

import torch
from torch import Tensor

from lab.harness.step_count import time_kernel
from sentinel_market.engine.config.spec import ComputeClass, ModelSection, Precision
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.models.layout import ALIGNMENT
from sentinel_market.engine.optim import state
from sentinel_market.engine.stages.copier import Copier
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.estimates import memory
from sentinel_market.estimates.placement import make_stage
from sentinel_market.estimates.step_time import COPY_SPEED
from sentinel_market.node.machine.memory import list_memory_plans, memory_plans
from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.quoting.job_time import JobWorkload
from testbed.job_requests import CONFIGS
from testbed.machines import MACHINES
from testbed.models import make_job_spec
from testbed.simulated_cuda import Gpu, Launch, call_on_gpu, trace_kernels
from testbed.simulated_cuda.state import CONTEXT_BYTES

CARD_BYTES: Final = {"1.1B": 8 * 10**9, "4B": 12 * 10**9, "8B": 24 * 10**9}
_SEQ_LEN: Final = 1024


@dataclass(frozen=True)
class Trace:
    """A local step. Times are in seconds.

    Attributes:
        peak_bytes: The memory of the GPU, with the CUDA context.
        copied_bytes: The asynchronous copies to and from the GPU.
        kernels: The time of the kernels, and of the copies that block them.
        hidden: The time in which a kernel and an asynchronous copy run together.
    """

    peak_bytes: int
    copied_bytes: int
    kernels: float
    hidden: float

    @property
    def seconds(self) -> float:
        """The time of the step."""
        return self.kernels + self.copied_bytes / COPY_SPEED - self.hidden


def make_spec(name: str, kind: str = "bf16", *, optimizer: str = "muon", rows: int = 32, **config: Any) -> JobSpec:
    """Return a swarm whose `kind` is a precision or `portable`, with the planner's microbatches."""
    model = with_architecture(ModelSection(name=name, method="full", seq_len=_SEQ_LEN), CONFIGS[name] | config)
    spec = make_job_spec(model, replicas=2, local_steps=2, optimizer=optimizer, batch_size=rows)
    if kind != "portable":
        return replace(spec, training=replace(spec.training, microbatch_size=1, precision=cast("Precision", kind)))
    portable = ComputeClass(id="0" * 64, name="portable", kind="portable")
    return replace(spec, training=replace(spec.training, microbatch_size=2), compute_class=portable)


def trace_step(spec: JobSpec, *, streams: bool, num_layers: int = 3) -> Trace:
    """Trace a step of the job's first layers. Three layers reach the peak of a streamed step."""
    # Under `python -m`, this module is `__main__`, which the simulated device's process cannot import.
    module = importlib.import_module("lab.bench.offloading")
    fields = call_on_gpu(Gpu(has_values=False, memory_gib=1024), module._trace_on_gpu, spec, streams, num_layers)
    return Trace(**vars(fields))


def _trace_on_gpu(spec: JobSpec, streams: bool, num_layers: int) -> Trace:
    checkpoints = memory.needs_activation_checkpointing(spec, 0)
    model = with_architecture(spec.model, json.loads(spec.model.architecture) | {"num_hidden_layers": num_layers})
    spec, config = replace(spec, model=model), training_config(spec)
    tokens = torch.ones(config.microbatch_size, model.seq_len, dtype=torch.int64)
    with patch.object(memory, "needs_activation_checkpointing", return_value=checkpoints):
        stage = make_stage(spec, 0, "cuda", group=config.num_microbatches if streams else memory.RESIDENT)
    stage.load_weights(torch.empty(stage.size))
    with _untouched_host_memory():  # The first step makes the optimizer's state, and counts only for the peak.
        stage.run_microbatches([Microbatch(tokens, tokens)], config, tokens.numel())
        stage.step_locally(config.learning_rate, config)
    with trace_kernels() as launches, _timing_overlaps(launches) as overlaps:
        stage.run_microbatches([Microbatch(tokens, tokens)] * config.num_microbatches, config, tokens.numel())
        stage.step_locally(config.learning_rate, config)
    peak = torch.cuda.max_memory_allocated() + CONTEXT_BYTES
    return Trace(peak, _count_copied(launches), _time_kernels(launches), sum(overlaps))


def trace_whole_step(spec: JobSpec, *, streams: bool) -> Trace:
    """Return the trace of all layers. Only a streamed step has a valid peak, which does not grow with the layers."""
    two, three = (trace_step(spec, streams=streams, num_layers=count) for count in (2, 3))
    more = spec.model.num_layers - 3
    totals = {name: value + more * (value - getattr(two, name)) for name, value in vars(three).items()}
    return replace(Trace(**totals), peak_bytes=three.peak_bytes)


def make_pipeline_spec(name: str, kind: str, stages: int, *, optimizer: str = "muon") -> JobSpec:
    """Return a pipeline with 32,768 tokens in a step for each stage, and tensors of 4 bits between the stages."""
    spec = make_spec(name, kind, optimizer=optimizer, rows=32 * stages)
    training = replace(spec.training, microbatch_size=1, activation_bits=4)
    return replace(spec, training=training, parallelism=replace(spec.parallelism, stages=stages))


def trace_stage_peak(spec: JobSpec, stage: int) -> int:
    """Return the GPU memory of a pipeline stage that streams its trained layers, with the CUDA context."""
    module = importlib.import_module("lab.bench.offloading")
    peak: int = call_on_gpu(Gpu(has_values=False, memory_gib=1024), module._trace_stage_on_gpu, spec, stage)
    return peak


def _trace_stage_on_gpu(spec: JobSpec, index: int) -> int:
    """Take two steps of two groups. The first group is kept for its backward pass, and the second is repeated."""
    config, size = training_config(spec), memory.offloaded_group(spec)
    stage = make_stage(spec, index, "cuda", group=size, max_kept=size)
    tokens = torch.ones(config.microbatch_size, spec.model.seq_len, dtype=torch.int64)
    boundary = torch.zeros(*tokens.shape, spec.boundary_dim)
    forward = Microbatch(tokens, tokens, activation=None if stage.is_first else boundary)
    passes = [forward] if stage.is_last else [forward, replace(forward, output_gradient=boundary)]
    stage.load_weights(torch.empty(stage.size))
    with _untouched_host_memory():
        for _ in range(2):
            for microbatch in passes:
                stage.run_microbatches([microbatch] * 2 * size, config, tokens.numel())
            stage.step_locally(config.learning_rate, config)
    return torch.cuda.max_memory_allocated() + CONTEXT_BYTES


def _describe_stages(spec: JobSpec) -> Iterator[str]:
    counts = spec.model.layers_per_stage(spec.parallelism.stages)
    yield f"the stages have {counts} layers"
    for stage in sorted({0, memory.deepest_stage(spec), len(counts) - 1}):
        planned = memory.GPU_RUNTIME_BYTES + memory.offloaded_device_bytes(spec, stage, "cuda")
        peak = trace_stage_peak(spec, stage)
        yield f"stage {stage}: GPU {peak / 1e9:.1f} GB (planned {planned / 1e9:.1f})"
    for role in ("worker", "verifier"):
        plan = list_memory_plans(spec, on_gpu=True, is_verifier=role == "verifier")[-1]
        yield f"a {role} plans {plan.device_bytes / 1e9:.1f} GB of GPU and {plan.host_bytes / 1e9:.1f} GB of RAM"


def _count_copied(launches: Sequence[Launch]) -> int:
    return sum(launch.outputs[0].nbytes for launch in launches if launch.name.endswith("_async"))


def _time_kernels(launches: Sequence[Launch]) -> float:
    return sum(time_kernel(launch) for launch in launches if not launch.name.endswith("_async"))


@contextmanager
def _untouched_host_memory() -> Iterator[None]:
    """Leave the host's copy of the weights and its moments unwritten, so that they take no memory."""
    encode_weights = state.encode_weights

    def encode(weights: Tensor, seed: str | None = None) -> list[Tensor]:
        if not weights.is_cpu:
            return encode_weights(weights, seed)
        num_blocks = math.ceil(weights.numel() / ALIGNMENT)
        return [torch.empty(num_blocks, ALIGNMENT, dtype=torch.int16), torch.empty(num_blocks, 1)]

    make_moments = patch.object(torch, "zeros_like", torch.empty_like)(state.make_moments)
    with patch.multiple(state, encode_weights=encode, make_moments=make_moments):
        yield


@contextmanager
def _timing_overlaps(launches: list[Launch]) -> Iterator[list[float]]:
    """Collect the seconds in which each background job of the `Copier` overlaps with the caller's kernels."""
    overlaps: list[float] = []
    jobs: list[float] = []
    start, prefetch = Copier._start, Copier.prefetch

    def start_and_finish(*args: Any) -> Any:
        first = len(launches)
        job = start(*args)
        job.result()
        jobs.append(_count_copied(launches[first:]) / COPY_SPEED)
        return job

    def prefetch_and_time(*args: Any) -> Generator[Any]:
        with closing(prefetch(*args)) as values:
            for value in values:
                first = len(launches)
                yield value
                overlaps.append(min(jobs[-1], _time_kernels(launches[first:])))

    with patch.object(Copier, "_start", start_and_finish), patch.object(Copier, "prefetch", prefetch_and_time):
        yield overlaps


def quoted_seconds(spec: JobSpec) -> float:
    """Return the quote's time of a streamed step on an RTX 4090 whose memory is too small for a resident one."""
    card = MACHINES["24gb"].model_copy(update={"gpu_bytes": 1})
    return JobWorkload(spec=spec, worker=card, verifier=card).step_seconds


def _describe(spec: JobSpec, *, is_timed: bool) -> str:
    plan = memory_plans(spec, MACHINES["24gb"], "worker")[-1]
    if not is_timed:
        peak = trace_step(spec, streams=True).peak_bytes
        return f"GPU {peak / 1e9:.1f} GB (planned {plan.device_bytes / 1e9:.1f}), quoted {quoted_seconds(spec):.1f} s"
    streamed, resident = (trace_whole_step(spec, streams=streams) for streams in (True, False))
    return (
        f"GPU {streamed.peak_bytes / 1e9:.1f} GB (planned {plan.device_bytes / 1e9:.1f}), "
        f"copies {streamed.copied_bytes / 1e9:.0f} GB (planned {memory.offloaded_bytes_per_step(spec) / 1e9:.0f}), "
        f"step {streamed.seconds:.1f} s (quoted {quoted_seconds(spec):.1f}), resident {resident.seconds:.1f} s, "
        f"speed {resident.seconds / streamed.seconds:.2f}, "
        f"without overlap {resident.seconds / (streamed.seconds + streamed.hidden):.2f}"
    )


def main() -> None:
    """Print a line for each model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=CARD_BYTES, default=list(CARD_BYTES))
    parser.add_argument("--kind", choices=("bf16", "portable"), default="bf16")
    parser.add_argument("--optimizer", choices=("muon", "adamw"), default="muon")
    parser.add_argument("--memory-only", action="store_true", help="trace only the peak, which takes a third as long")
    parser.add_argument("--stages", type=int, default=1)
    arguments = parser.parse_args()
    for name in arguments.models:
        if arguments.stages > 1:
            spec = make_pipeline_spec(name, arguments.kind, arguments.stages, optimizer=arguments.optimizer)
            for line in _describe_stages(spec):
                print(f"{name}, {arguments.kind}, {arguments.optimizer}, {line}", flush=True)
            continue
        spec = make_spec(name, arguments.kind, optimizer=arguments.optimizer)
        is_timed = arguments.kind == "bf16" and not arguments.memory_only
        print(f"{name}, {arguments.kind}, {arguments.optimizer}: {_describe(spec, is_timed=is_timed)}", flush=True)


if __name__ == "__main__":
    main()
