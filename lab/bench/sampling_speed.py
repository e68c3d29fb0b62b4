"""Calculate how fast an RTX 4090 samples a GRPO step of Qwen3: 32 prompts x 8 completions x 1,024 tokens.

A wave of the quote's size is sampled on the simulated device without values, with one layer and with two. The other
layers are extrapolated. Each kernel takes its time from `step_count.time_kernel`. A launch outside a CUDA graph adds 30
microseconds, and so does each kernel of a capture. The portable class is counted with the kernels that inductor
generates, which needs `make triton`. Its controls round the weights, or everything, for each token.
The agent's wave has the slowest turns that its cap allows.
"""

from __future__ import annotations

import argparse
import gc
import math
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Final
from unittest.mock import patch

import numpy as np
import torch

from lab.bench.rl_price import agent_request
from lab.harness.step_count import SLOW_LAUNCH_SECONDS, time_kernel
from lab.harness.tables import print_table
from sentinel_market.engine.compute import fusion, graphs
from sentinel_market.engine.layers import decoder
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.steps.inputs import training_config
from sentinel_market.estimates import memory
from sentinel_market.estimates.placement import make_stage
from sentinel_market.node.estimates.machines import workload_on
from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.quoting.planner import plan_job
from testbed.machines import MACHINES
from testbed.shapes import PROMPT_TOKENS, grpo_spec
from testbed.simulated_cuda import Gpu, Launch, call_on_gpu, trace_kernels
from testbed.simulated_cuda.inductor import generate_triton, require_triton

# In deterministic mode, CUDA sorts the indices of an indexed write. That takes about this many small kernels.
_INDEXED_WRITE_KERNELS: Final = 12
_AGENT_TURNS: Final = (1000, 904, *[16] * 9)


def _time(launch: Launch) -> float:
    if launch.name.startswith(("index_copy", "_index_put")):
        # Only the source is read and written, and not all of the target, which is the first operand.
        source = launch.inputs[2 if launch.name.startswith("index_copy") else -1]
        sorting = _INDEXED_WRITE_KERNELS * time_kernel(Launch("sort", (), ()))
        return sorting + time_kernel(Launch("copy_", (source,), (source,)))
    return time_kernel(launch)


def _count_wave(spec: JobSpec, num_layers: int) -> list[float]:
    """Return the seconds with and without graphs, the kernels of a token, and the peak memory in bytes."""
    settings = {name: value for name, value in spec.model.settings.items() if name != "layer_types"}
    spec = replace(spec, model=with_architecture(spec.model, settings | {"num_hidden_layers": num_layers}))
    gc.collect()
    config, stage = training_config(spec), make_stage(spec, 0, "cuda", group=memory.RESIDENT)
    sampling = config.sampling
    assert sampling is not None
    prompts = [[row] * PROMPT_TOKENS for row in range(config.rows_per_step)]
    live: dict[int, list[list[int]]] = {row: [] for row in range(sampling.wave_size)}
    torch.cuda.reset_peak_memory_stats()
    with trace_kernels() as launches:
        for length in _AGENT_TURNS if sampling.environment else [sampling.max_tokens]:
            tokens, _ = stage.sample(prompts, config, 0, live=live, limits=[length] * len(live))
            assert (tokens[1:, :length] >= 0).all(), "a completion has ended early"
            live = {row: [[row]] for row in live} | {0: [[0] * _AGENT_TURNS[0]]}  # One long row pads all others.

    # All replays of a graph share its `Launch` objects. So each object was either launched or captured once.
    counts = Counter(map(id, launches))
    distinct = {id(launch): launch for launch in launches}
    kernels = sum(count * _time(distinct[key]) for key, count in counts.items())
    num_replays = sum(launch.name == "graph" for launch in launches)
    with_graphs = kernels + SLOW_LAUNCH_SECONDS * (len(distinct) + num_replays)
    without_graphs = max(kernels, SLOW_LAUNCH_SECONDS * len(launches))  # Here the launches overlap with the kernels.
    in_token = sum(launch.in_graph for launch in launches) / num_replays
    return [with_graphs, without_graphs, in_token, torch.cuda.max_memory_allocated()]


def _measure(name: str, spec: JobSpec) -> tuple[str, ...]:
    training, sampling = spec.training, spec.training.sampling
    assert sampling is not None
    one, two = (np.array(_count_wave(spec, num_layers)) for num_layers in (1, 2))
    with_graphs, without_graphs, in_token, peak = one + (spec.model.num_layers - 1) * (two - one)
    num_waves = math.ceil(training.batch_size / sampling.wave_size)
    wave_tokens = training.batch_size * sampling.max_tokens / num_waves
    card = MACHINES["24gb"]
    quoted = workload_on(spec, card).sampling_seconds(training.rows_per_step, training.batch_size, card)
    return (
        name,
        str(sampling.wave_size),
        f"{in_token:,.0f}",
        f"{wave_tokens / with_graphs:,.0f}",
        f"{wave_tokens / without_graphs:,.0f}",
        f"{num_waves * with_graphs:,.0f} ({quoted:,.0f})",
        f"{(peak + memory.GPU_RUNTIME_BYTES) / 1e9:.1f} ({memory.stage_device_bytes(spec) / 1e9:.1f})",
    )


def _measure_class(model: str, name: str) -> list[tuple[str, ...]]:
    make_spec = partial(grpo_spec, model, compute_class=name)
    with ExitStack() as stack:
        for log in (fusion.log, graphs.log):  # A fallback would be counted in place of what is meant.
            stack.enter_context(patch.object(log, "warning", side_effect=AssertionError))
        if name == "native":
            return [_measure(name, make_spec())]
        fusion.use_implementation(fusion.Implementation(tensor_cores=True, compiled=True), "cuda")
        stack.enter_context(generate_triton())

        def measure(label: str, spec: JobSpec) -> tuple[str, ...]:
            _count_wave(spec, 1)  # This compiles the kernels, which must not be counted.
            return _measure(label, spec)

        rows = [measure(name, make_spec()), _measure("agent", plan_job(agent_request(model, compute_class=name)).spec)]
        stack.enter_context(patch.object(memory, "_stored_code_bytes", return_value=1 << 40))
        rows.append(measure("weights on the fly", make_spec()))
        for module in (memory, decoder):
            stack.enter_context(patch.object(module, "caches_codes", return_value=False))
        return [*rows, measure("all on the fly", make_spec())]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=("1.7B", "4B"), default="1.7B")
    parser.add_argument("--classes", nargs="+", choices=("native", "portable"), default=("native", "portable"))
    arguments = parser.parse_args()
    if "portable" in arguments.classes:
        require_triton()
    rows = []
    for name in arguments.classes:
        rows += call_on_gpu(Gpu(has_values=False), _measure_class, arguments.model, name)
    columns = ("kernels a token", "tokens/s", "without graphs", "step, s (quoted)", "GPU, GB (planned)")
    print_table(("class", "wave", *columns), rows)


if __name__ == "__main__":
    # The simulated device's process imports `_measure_class` by the name of its module, which must not be `__main__`.
    import_module("lab.bench.sampling_speed").main()
