"""Does a usual GRPO step fit a card of 24 GB, within the memory that the quote states?

Qwen3 runs a whole step of 32 prompts x 8 completions x 1,024 tokens on the simulated CUDA device, at true size and
without values, so no completion ends early. The control samples the whole batch as one wave. The simulated device is
part of the tests, so use a checkout. It has no fragmentation.
"""

from __future__ import annotations

import argparse

from lab.harness.grpo_step import measure_step
from lab.harness.shapes import QWEN3_SIZES, grpo_spec
from lab.harness.tables import print_table
from sentinel_market.train.planning.fitting import with_wave_size
from tests.support.simulated_cuda import Gpu, call_on_gpu


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=QWEN3_SIZES, default=list(QWEN3_SIZES))
    parser.add_argument("--groups", type=int, default=32, help="groups that have an advantage, and so are trained on")
    arguments = parser.parse_args()
    card = Gpu(memory_gib=24, has_values=False)
    rows = []
    for spec in map(grpo_spec, arguments.models):
        rows.append(call_on_gpu(card, measure_step, spec, arguments.groups))
        rows.append(call_on_gpu(card, measure_step, with_wave_size(spec, spec.training.batch_size), arguments.groups))
    print_table(("model", "wave size", "quoted GB", "peak GB", "sampled tokens"), rows)


if __name__ == "__main__":
    main()
