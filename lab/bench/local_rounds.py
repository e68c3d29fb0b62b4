"""The honest rounds of a tiny swarm with local steps and unequal workers, for `lab.bench.local_detection`."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import GradientBits
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.merge import Contribution, merge_round
from sentinel_market.engine.steps.step import Update, compute_update
from sentinel_market.engine.values.batches import Batch
from testbed.corpus import small_llama, standard_library
from testbed.models import make_job_spec

ROUNDS: Final = 24
LOCAL_STEPS: Final = 32
SPEEDS: Final = tuple(4 ** (-worker / 7) for worker in range(8))
"""The speed of each worker, from 1 to 1/4. In each round, a worker loses up to 15 % of its speed."""
MODEL: Final = small_llama(dim=96, num_layers=3, num_heads=3, num_kv_heads=3, ffn_dim=256, seq_len=32)


@dataclass(frozen=True)
class HonestRound:
    """The weights from which a round starts, and the batch and the update of each worker."""

    weights: Tensor
    batches: list[Batch]
    updates: list[Update]


class Job:
    """A Llama of 0.4M weights, which learns Python source code from random weights with Muon."""

    def __init__(self, seed: int, bits: GradientBits) -> None:
        spec = make_job_spec(
            MODEL,
            replicas=len(SPEEDS),
            local_steps=LOCAL_STEPS,
            steps=ROUNDS * round(LOCAL_STEPS * sum(SPEEDS)),
            warmup_steps=128,
            batch_size=8,
            microbatch_size=8,
            optimizer="muon",
            learning_rate=0.006,
            min_learning_rate=0.0006,
            bits=bits,
        )
        self.spec = replace(spec, seed=seed)
        self.config = training_config(self.spec)
        self.corpus = standard_library(4_000_000).corpus(MODEL.seq_len)
        self.model = StageModel(MODEL)

    def compute_update(self, weights: Tensor, batch: Batch) -> Update:
        """Return the honest update of a batch."""
        return compute_update(self.model, weights, batch, config=self.config)

    def train(self, cache: Path | None) -> list[HonestRound]:
        """Return all rounds. A file in the folder `cache` keeps them for the next run."""
        file = cache / f"rounds-{self.spec.seed}-{self.config.bits}.pt" if cache else None
        if file and file.exists():
            rounds: list[HonestRound] = torch.load(file, weights_only=False)
            return rounds

        generator = random.Random(self.spec.seed)
        state = Checkpoint.initial(self.model, self.spec.seed)
        cursors = [0] * len(SPEEDS)
        rounds = []
        for index in range(ROUNDS):
            position, batches = sum(cursors), []
            for worker, speed in enumerate(SPEEDS):
                replica = (worker + index) % len(SPEEDS)  # The workers take turns, so no share of the data runs out.
                steps = round(LOCAL_STEPS * speed * generator.uniform(0.85, 1))
                batches.append(
                    train_batch(self.spec, self.corpus, replica, cursors[replica], steps=steps, position=position)
                )
                cursors[replica] += batches[-1].num_steps
            updates = [self.compute_update(state.weights, batch) for batch in batches]
            rounds.append(HonestRound(state.weights, batches, updates))
            contributions = [
                Contribution.for_batch(batch, update.gradient, self.config)
                for batch, update in zip(batches, updates, strict=True)
            ]
            done = range(position, sum(cursors))
            merge = merge_round(
                [self.model], [state], [contributions], config=self.config, steps=done, common_rows=None
            )
            state = merge.states[0]
            print(f"Seed {self.spec.seed}: {index + 1} of {ROUNDS} rounds are trained.", flush=True)
        if file:
            torch.save(rounds, file)
        return rounds
