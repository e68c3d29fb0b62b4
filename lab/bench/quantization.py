"""Compare the held-out loss of SmolLM2 after training with quantized gradients and with a plain `peft` loop."""

from __future__ import annotations

import argparse
import time
from dataclasses import replace
from pathlib import Path

import torch

from lab.bench.peft_loop import PeftLoop
from lab.harness.pipeline import evaluate_loss
from lab.harness.workloads import gsm8k_workload
from sentinel_market.train.engine.batches import load_batch
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import mean_loss, train_step


def main() -> None:
    """Print one line for the reference and one for each number of bits."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gsm8k", type=Path, help="the file train.jsonl of GSM8K")
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--bits", type=int, nargs="+", default=[32, 8, 4, 2])
    arguments = parser.parse_args()

    workload, folder = gsm8k_workload(arguments.gsm8k, arguments.steps)
    model = StageModel(workload.section)
    start = Checkpoint.initial(model, workload.config.seed)
    batches = [load_batch(workload.corpus.train, step, workload.config) for step in range(arguments.steps)]
    held_out = workload.held_out_batch()
    loss_before = evaluate_loss([model], [start.weights], held_out, config=workload.config)
    print(f"before training: held-out loss {loss_before:.4f}", flush=True)

    weights = {spec.name: spec.view(start.weights) for spec in model.specs}
    reference = PeftLoop(folder, workload.section, weights, config=workload.config)
    started = time.process_time()
    reference_losses = [reference.train_step(batch, step) for step, batch in enumerate(batches)]
    seconds = time.process_time() - started
    with torch.no_grad():
        print(f"peft: held-out loss {reference.compute_loss(held_out):.4f}, {seconds:.0f} CPU s", flush=True)

    for bits in arguments.bits:
        config = replace(workload.config, bits=bits)
        checkpoint = start
        largest_gap = 0.0
        started = time.process_time()
        for step, batch in enumerate(batches):
            checkpoint, update = train_step(model, checkpoint, batch, config=config, position=step)
            largest_gap = max(largest_gap, abs(mean_loss(update.outputs) - reference_losses[step]))
        seconds = time.process_time() - started
        loss = evaluate_loss([model], [checkpoint.weights], held_out, config=config)
        print(
            f"{bits} bits: held-out loss {loss:.4f}, {seconds:.0f} CPU s, "
            f"training losses within {largest_gap:.1e} of peft's",
            flush=True,
        )


if __name__ == "__main__":
    main()
