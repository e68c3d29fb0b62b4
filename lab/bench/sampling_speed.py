"""Calculate how fast an RTX 4090 samples a GRPO step of Qwen3: 32 prompts x 8 completions x 1,024 tokens.

The whole step is sampled on the simulated device, at true size and without values, in the quote's waves. Each kernel
takes its time from `step_count.time_kernel`. A launch outside a CUDA graph adds 30 microseconds, and so does each
kernel of a capture. The portable class is counted with the kernels that inductor generates, which needs `make triton`.
"""

from __future__ import annotations

import argparse
from collections import Counter
from contextlib import ExitStack
from importlib import import_module
from typing import Final
from unittest.mock import patch

from lab.harness.shapes import PROMPT_TOKENS, grpo_spec
from lab.harness.step_count import SLOW_LAUNCH_SECONDS, time_kernel
from lab.harness.tables import print_table
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.compute import fusion, graphs
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.placement import make_stage
from sentinel_market.train.estimates.memory import RESIDENT
from tests.support.simulated_cuda import Gpu, Launch, call_on_gpu, trace_kernels
from tests.support.simulated_cuda.inductor import generate_triton, require_triton

# In deterministic mode, CUDA sorts the indices of an indexed write. That takes about this many small kernels.
_INDEXED_WRITE_KERNELS: Final = 12


def _time(launch: Launch) -> float:
    if launch.name.startswith(("index_copy", "_index_put")):
        # Only the source is read and written, and not all of the target, which is the first operand.
        source = launch.inputs[2 if launch.name.startswith("index_copy") else -1]
        sorting = _INDEXED_WRITE_KERNELS * time_kernel(Launch("sort", (), ()))
        return sorting + time_kernel(Launch("copy_", (source,), (source,)))
    return time_kernel(launch)


def _measure(spec: JobSpec) -> tuple[str, ...]:
    config, stage = training_config(spec), make_stage(spec, 0, "cuda", group=RESIDENT)
    assert config.sampling is not None
    prompts = [[row] * PROMPT_TOKENS for row in range(config.rows_per_step)]
    with ExitStack() as stack:
        for log in (fusion.log, graphs.log):  # A fallback would be counted in place of what is meant.
            stack.enter_context(patch.object(log, "warning", side_effect=AssertionError))
        if spec.compute_class.is_portable:
            fusion.use_implementation(fusion.Implementation(tensor_cores=True, compiled=True), "cuda")
            stack.enter_context(generate_triton())
        with trace_kernels() as launches:
            tokens, _ = stage.sample(prompts, config, 0)
    assert (tokens >= 0).all(), "a completion has ended early"

    # All replays of a graph share its `Launch` objects. So each object was either launched or captured once.
    counts = Counter(map(id, launches))
    distinct = {id(launch): launch for launch in launches}
    kernels = sum(count * _time(distinct[key]) for key, count in counts.items())
    num_replays = sum(launch.name == "graph" for launch in launches)
    num_syncs = sum(launch.name in ("to_host", "_local_scalar_dense", "equal") for launch in launches)
    with_graphs = kernels + SLOW_LAUNCH_SECONDS * (len(distinct) + num_replays)
    without_graphs = max(kernels, SLOW_LAUNCH_SECONDS * len(launches))  # Here the launches overlap with the kernels.
    return (
        str(config.sampling.wave_size),
        f"{sum(launch.in_graph for launch in launches) // num_replays:,}",
        f"{num_syncs / num_replays:.2f}",
        f"{tokens.numel() / with_graphs:,.0f}",
        f"{tokens.numel() / without_graphs:,.0f}",
    )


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
        spec = grpo_spec(arguments.model, compute_class=name)
        rows.append((name, *call_on_gpu(Gpu(has_values=False), _measure, spec)))
    print_table(("class", "wave", "kernels a token", "syncs a token", "tokens/s", "without graphs"), rows)


if __name__ == "__main__":
    # The simulated device's process imports `_measure` by the name of its module, which must not be `__main__`.
    import_module("lab.bench.sampling_speed").main()
