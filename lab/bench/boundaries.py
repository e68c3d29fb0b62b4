"""Compare the held-out loss of SmolLM2 after training in one stage, and in a pipeline with quantized boundaries."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from typing import get_args

from lab.harness.pipeline import build_stages, evaluate_loss, load_batch
from lab.harness.workloads import Workload, gsm8k_workload
from sentinel_market.train.config.boundaries import ActivationBits, boundary_bytes
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.step import train_pipeline_step

_BITS = (32, *reversed(get_args(ActivationBits)))


def measure(workload: Workload, num_stages: int, bits: ActivationBits | None) -> str:
    """Train, and return a line with the held-out loss."""
    section, config = workload.section, replace(workload.config, activation_bits=bits)
    stages = build_stages(section, num_stages)
    states = [Checkpoint.initial(model, config.seed) for model in stages]
    for step in range(config.steps):
        batch = load_batch(workload.corpus.train, step, config)
        states, _ = train_pipeline_step(stages, states, batch, config=config, position=step)
    loss = evaluate_loss(stages, [state.weights for state in states], workload.held_out_batch(), config=config)
    size = 8 * boundary_bytes(config, (1, section.seq_len, section.dim), "forward") / (section.seq_len * section.dim)
    return f"stages: {num_stages}, bits for each element of an activation: {size:.2f}, held-out loss: {loss:.4f}"


def main() -> None:
    """Print one line for each number of bits."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gsm8k", type=Path, help="the file train.jsonl of GSM8K")
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--bits", type=int, nargs="+", choices=_BITS, default=_BITS, help="32 is one stage")
    arguments = parser.parse_args()
    workload, _ = gsm8k_workload(arguments.gsm8k, arguments.steps)
    for bits in arguments.bits:
        print(measure(workload, 1, None) if bits == 32 else measure(workload, arguments.stages, bits), flush=True)


if __name__ == "__main__":
    main()
