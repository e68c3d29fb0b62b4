"""Calculate what the optimizer adds to a local step on an RTX 4090, on the GPU and, as the control, on the host.

Also measure how many of this machine's cores the host's optimizer keeps busy.
"""

from __future__ import annotations

import argparse
import os
from dataclasses import replace
from typing import Final

from lab.bench.price_table import llama_config
from lab.harness.optimizer_count import count_optimizer, measure_host
from sentinel_market.engine.models.architecture import with_architecture
from testbed.shapes import llama_spec

QWEN3_06B: Final = llama_config(
    1024, 3072, layers=28, heads=16, model_type="qwen3", head_dim=128, vocab_size=151_936, tie_word_embeddings=True
)


def main() -> None:
    """Print the host's time, and a table in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    lora = llama_spec("8B", quantization="none", seq_len=2048)
    full = replace(lora, model=with_architecture(replace(lora.model, method="full"), QWEN3_06B))
    host = measure_host(lora.training.bits)
    print(f"A weight takes {host.wall * 1e9:.1f} ns on {os.cpu_count()} cores, and {host.cpu * 1e9:.1f} CPU ns.")
    print(f"The calling thread computes {host.caller / host.cpu:.0%} of that.\n")
    print("| run | optimizer | launches | syncs | bytes copied | GPU | CPU time |\n" + "|---" * 7 + "|")
    for name, spec in (("Qwen3-0.6B, all weights", full), ("Llama-3.1-8B, LoRA", lora)):
        for place in ("GPU", "host"):
            count = count_optimizer(spec, on_device=place == "GPU")
            counts = f"{count.launches:,} | {count.syncs} | {count.copied_bytes:,}"
            print(f"| {name} | {place} | {counts} | {count.gpu:.2f} s | {count.host:.1f} s |")


if __name__ == "__main__":
    main()
