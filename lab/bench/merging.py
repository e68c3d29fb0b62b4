"""Compare one replica with four at equal tokens on a tiny model, with three ways to treat AdamW's moments."""

from __future__ import annotations

import argparse
from dataclasses import replace
from statistics import mean

import torch

from lab.harness.pipeline import evaluate_loss, load_batch
from lab.harness.workloads import Workload, tiny_workload
from sentinel_market.protocol.rounds import schedule_position
from sentinel_market.train.engine.batches import batch_index
from sentinel_market.train.engine.checkpoint import Checkpoint, merge_replicas
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import train_step


def train_replicas(workload: Workload, num_replicas: int, local_steps: int, *, moments: str) -> float:
    """Return the held-out loss in nats. At a merge the moments are "averaged", "kept" by each replica, or "reset"."""
    config = workload.config
    model = StageModel(workload.section)
    merged = Checkpoint.initial(model, config.seed)
    replicas = [merged] * num_replicas
    for recorded_steps in range(0, config.steps, num_replicas * local_steps):
        for replica in range(num_replicas):
            for local_step in range(local_steps):
                cursor = recorded_steps // num_replicas + local_step
                batch = load_batch(workload.corpus.train, batch_index(cursor, replica, num_replicas), config)
                position = schedule_position(recorded_steps, local_step, num_replicas)
                replicas[replica], _ = train_step(model, replicas[replica], batch, config=config, position=position)
        merged = merge_replicas(merged, replicas)
        if moments == "reset":
            zeros = torch.zeros_like(merged.weights)
            merged = replace(merged, first_moment=zeros, second_moment=zeros, step=0)
        replicas = [replace(state, weights=merged.weights) if moments == "kept" else merged for state in replicas]
    return evaluate_loss([model], [merged.weights], workload.held_out_batch(), config=config)


def main() -> None:
    """Print the held-out losses of each way."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=256, help="steps of all replicas together; a multiple of 32")
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    steps = arguments.steps
    for num_replicas, total_steps, moments in (
        (1, steps, "averaged"),
        (1, steps // 4, "averaged"),
        (4, steps, "averaged"),
        (4, steps, "kept"),
        (4, steps, "reset"),
    ):
        workloads = [tiny_workload(total_steps, seed=seed) for seed in range(arguments.seeds)]
        losses = [train_replicas(workload, num_replicas, 8, moments=moments) for workload in workloads]
        listed = ", ".join(f"{loss:.3f}" for loss in losses)
        print(
            f"{num_replicas} replicas, {total_steps} steps, moments {moments}: {mean(losses):.3f} ({listed})",
            flush=True,
        )


if __name__ == "__main__":
    main()
