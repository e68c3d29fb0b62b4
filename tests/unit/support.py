"""One replica that trains on packed chats, for the tests of training and verification."""

from __future__ import annotations

from functools import cache
from typing import Any

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.values.batches import Batch
from sentinel_market.verification.claims import StepClaim
from testbed.models import chats
from testbed.pipeline import Lie, apply_claims, build_stages, compute_claims, load_batch
from testbed.workloads import make_training_config

corpus = cache(chats)


def make_config(**settings: Any) -> TrainingConfig:
    defaults = {"learning_rate": 0.003, "steps": 20, "batch_size": 4, "microbatch_size": 2}
    return make_training_config(**(defaults | settings))


class HonestReplica:
    """One replica after some honest steps. After the first, both matrices of an adapter have a gradient."""

    def __init__(self, section: ModelSection, num_stages: int = 1, steps: int = 1, **settings: Any) -> None:
        self.config = make_config(**settings)
        self.stages = build_stages(section, num_stages)
        self.checkpoints = [Checkpoint.initial(model, self.config.seed) for model in self.stages]
        for _ in range(steps):
            self.advance()

    def batch(self) -> Batch:
        return load_batch(corpus().train, self.checkpoints[0].step, self.config)

    def claims(self, lie: Lie | None = None) -> list[StepClaim]:
        return compute_claims(
            self.stages, self.checkpoints, self.batch(), config=self.config, lies=[lie] if lie else []
        )

    def advance(self) -> list[StepClaim]:
        claims = self.claims()
        self.checkpoints = apply_claims(self.stages, self.checkpoints, claims, config=self.config)
        return claims
