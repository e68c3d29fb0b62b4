"""Measure the portable class against fp32 on SmolLM2-135M, or check its test vectors on this machine."""

from __future__ import annotations

import argparse
import json
import platform
import sys
import time
from collections.abc import Sequence

import torch
from torch.nn import functional

from sentinel_market.compute.classes import VECTORS_FILE
from sentinel_market.training.batches import load_batch
from sentinel_market.training.checkpoint import Checkpoint, apply_gradient
from sentinel_market.training.codecs.gradients import quantize_gradient
from sentinel_market.training.model import StageModel
from sentinel_market.training.step import compute_gradient
from sentinel_market.utils.memory import reuse_freed_memory
from sentinel_market.utils.startup import speed_up_imports
from sentinel_market.verification.vectors import compute_digests, load_vectors, temporary_store


def compare_with_fp32(steps: int) -> None:
    """Train LoRA adapters on the demo's data, and compute each step's gradient in both arithmetics."""
    from lab.harness.workloads import commands_workload

    workload = commands_workload(steps)
    config = workload.config
    native, portable = StageModel(workload.section), StageModel(workload.section, portable=True)
    checkpoint = Checkpoint.initial(native, config.seed)
    cosines, slowdowns = [], []
    for step in range(steps):
        batch = load_batch(workload.corpus.train, step, config)
        gradients, seconds = [], []
        for model in (native, portable):
            start = time.process_time()
            gradients.append(compute_gradient(model, checkpoint.weights, batch, config=config)[1])
            seconds.append(time.process_time() - start)
        exact, rounded = (gradient.double() for gradient in gradients)
        cosines.append(float(functional.cosine_similarity(exact, rounded, dim=0)))
        slowdowns.append(seconds[1] / seconds[0])
        tokens = sum(microbatch.tokens.numel() for microbatch in batch.microbatches)
        print(
            f"step {step}, {tokens} tokens: cosine {cosines[-1]:.10f}, {seconds[1]:.1f} against {seconds[0]:.1f} CPU s"
        )
        quantized = quantize_gradient(gradients[1], config.bits)
        checkpoint = apply_gradient(portable, checkpoint, quantized, config=config, position=step)
    print(f"lowest cosine {min(cosines):.10f}, median slowdown {torch.tensor(slowdowns).median():.2f} times")


def check_vectors(prefixes: Sequence[str], *, write: bool) -> bool:
    """Print this machine's digests, and return whether all are the known ones."""
    kernels = torch.backends.cpu.get_cpu_capability()
    print(f"{platform.machine()}, torch {torch.__version__}, {kernels} kernels, threads: {torch.get_num_threads()}")
    vectors = load_vectors()
    known, is_equal = vectors["digests"], []
    with temporary_store():
        for name, digest in compute_digests(prefixes):
            is_equal.append(digest == known.get(name))
            print(f"{'equal  ' if is_equal[-1] else 'DIFFERS'} {digest[:16]} {name}", flush=True)
            known[name] = digest
    print(f"{sum(is_equal)} of {len(is_equal)} vectors are equal")
    if write:
        groups = [
            f' "{group}": {{\n' + ",\n".join(f'  "{name}": {json.dumps(value)}' for name, value in entries.items())
            for group, entries in vectors.items()
        ]
        VECTORS_FILE.write_text("{\n" + "\n },\n".join(groups) + "\n }\n}\n", encoding="utf-8")
    return bool(is_equal) and all(is_equal)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--vectors", nargs="*", metavar="PREFIX", help="check all vectors, or those named so")
    parser.add_argument("--write", action="store_true", help="record the digests; raise NUMERICS_VERSION with this")
    arguments = parser.parse_args()
    speed_up_imports()
    torch.set_num_threads(arguments.threads)
    reuse_freed_memory()
    if arguments.vectors is None:
        compare_with_fp32(arguments.steps)
    elif not check_vectors(arguments.vectors, write=arguments.write) and not arguments.write:
        sys.exit(1)


if __name__ == "__main__":
    main()
