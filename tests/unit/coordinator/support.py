"""A small job file and its terms."""

from __future__ import annotations

from typing import Any

from sentinel_market.config.job import (
    DataSection,
    JobSpec,
    ModelSection,
    ParallelismSection,
    RoundsSection,
    TrainingSection,
)
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.messages import digest_of

DATA = b"the private examples of the submitter"
DIGEST = "ab" * 32
PRICE = 10**16
_MODEL = ModelSection(name="tiny", seq_len=16, dim=32, num_layers=2, vocab_size=64, layer_weights=999, layer_trained=99)


def make_spec(*, stages: int = 1, replicas: int = 1, model: ModelSection = _MODEL, **training: Any) -> JobSpec:
    return JobSpec(
        name="commands",
        model=model,
        data=DataSection(digest=digest_of(DATA), size=len(DATA)),
        training=TrainingSection(**{"steps": 20, "learning_rate": 0.001} | training),
        rounds=RoundsSection(steps=4),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
    )


def make_terms(spec: JobSpec, *, verifiers: tuple[str, ...] = ("0x",), deadline: int = 0, stake: int = 0) -> Terms:
    return Terms(
        job_file=spec.digest(),
        stages=spec.parallelism.stages,
        replicas=spec.parallelism.replicas,
        steps=spec.training.steps,
        threshold=len(verifiers),
        deadline=deadline,
        auction_period=0,
        verifier_price=PRICE,
        opening_price=PRICE,
        highest_price=PRICE,
        stake=stake,
        verifiers=verifiers,
    )
