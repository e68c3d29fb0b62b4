"""Calculate the portable class's time against native bf16, for Llama-3.1-8B with LoRA on an RTX 4090.

The GPU's time is calculated from the kernels that inductor generates; see `lab.harness.step_count`. Python's time is
measured on this CPU, with all sizes divided by 64: the same calls, with next to no arithmetic. A step takes the larger
of the two. `--listing` compares the speed that `sentinel join` lists with the whole model's. Both need `make triton`.
"""

from __future__ import annotations

import argparse
import time
from dataclasses import replace
from typing import Final
from unittest.mock import patch

import torch

from lab.harness.step_count import compare_listings, count_steps
from lab.harness.tables import print_table
from sentinel_market.engine.compute import attention, chunks, products
from sentinel_market.engine.compute.classes import apply_settings, portable_class
from sentinel_market.engine.compute.fusion import Implementation, use_implementation
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.conformance.vectors import StepCase, temporary_store
from sentinel_market.engine.layers.base_weights import layers
from sentinel_market.engine.steps import loss
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.estimates import memory
from sentinel_market.protocol.job import JobSpec
from testbed.shapes import llama_config, llama_spec

_SHRINKAGE: Final = 64
_REPEATS: Final = 3
_LENGTHS: Final = (512, 2048, 8192)


def time_python(spec: JobSpec) -> float:
    """Return the CPU seconds of the calls in a forward and a backward pass over one microbatch of a job."""
    checkpoints, precision = memory.needs_activation_checkpointing(spec, 0), spec.training.precision
    config = llama_config("8B")
    config |= {name: config[name] // _SHRINKAGE for name in ("hidden_size", "intermediate_size", "vocab_size")}
    case = StepCase(model=config, method="lora", stored_type="bfloat16", checkpoint_activations=checkpoints)
    with temporary_store():
        (stage,) = case.build_stages(portable=spec.compute_class.kind == "portable", precision=precision)
    tokens = torch.ones(spec.training.microbatch_size, spec.model.seq_len // _SHRINKAGE, dtype=torch.int64)
    decoded_elements = chunks.max_decoded_elements("cuda") // _SHRINKAGE**2
    seconds = []
    with (
        patch.object(attention, "MAX_TERMS", products.MAX_TERMS // _SHRINKAGE),
        patch.object(attention, "MAX_TOKENS", products.MAX_TOKENS // _SHRINKAGE),
        patch.object(products, "MAX_TERMS", products.MAX_TERMS // _SHRINKAGE),
        patch.object(loss, "MAX_LOGITS", chunks.MAX_LOGITS // _SHRINKAGE**2),
        patch.object(layers, "max_decoded_elements", lambda _: decoded_elements),
        patch("sentinel_market.engine.layers.layer_runner.release_free_memory"),  # A GPU's layers skip it.
    ):
        for _ in range(_REPEATS):
            start = time.process_time()
            stage.run_microbatch(Microbatch(tokens, tokens), training_config(spec), tokens.numel())
            seconds.append(time.process_time() - start)
    return min(seconds)


def _make_specs(length: int) -> tuple[JobSpec, JobSpec]:
    """Return the job in a native class, and in the portable class."""
    native = llama_spec("8B", quantization="none", seq_len=length)
    return native, replace(native, compute_class=portable_class(), training=replace(native.training, precision="fp32"))


def _print_listings() -> None:
    native, portable = _make_specs(2048)
    speeds = compare_listings([native, portable], compiled=False) + compare_listings([portable], compiled=True)
    names = ("native", "portable, eager", "portable, compiled")
    rows = []
    for name, (listed, delivered) in zip(names, speeds, strict=True):
        rows.append((name, f"{listed / 1e12:.1f}", f"{delivered / 1e12:.1f}", f"{listed / delivered:.2f}"))
    print_table(("class", "listed TFLOP/s", "delivered TFLOP/s", "ratio"), rows)


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lengths", type=int, nargs="+", default=_LENGTHS, help="the tokens of a sequence")
    parser.add_argument("--listing", action="store_true", help="compare the listed and the delivered speed instead")
    arguments = parser.parse_args()
    if arguments.listing:
        _print_listings()
        return
    apply_settings(threads=1)
    use_implementation(Implementation(compiled=True))
    specs: list[JobSpec] = []
    for length in arguments.lengths:
        specs += _make_specs(length)
    rows, seconds = [], {}
    for spec, count in zip(specs, count_steps([(spec, memory.RESIDENT) for spec in specs]), strict=True):
        python = time_python(spec)
        name = "portable" if spec.compute_class.kind == "portable" else "native"
        seconds[name] = count.gpu
        ratios = (f"{time / seconds['native']:.2f}" for time in (count.gpu, max(count.gpu, python, count.python)))
        rows.append(
            (f"{spec.model.seq_len:,}", name, f"{count.launches:,}", f"{count.gpu:.2f}", f"{python:.2f}", *ratios)
        )
    print_table(("tokens", "class", "kernels", "GPU s", "Python s", "GPU / native GPU", "larger / native GPU"), rows)


if __name__ == "__main__":
    main()
