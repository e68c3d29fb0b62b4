"""The decisions of a verifier, without messages, signatures or a chain."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import Update
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.draw import is_drawn
from sentinel_market.verification.rules import find_broken_rule
from sentinel_market.verification.screen import TensorStream, screen_step, update_baselines
from sentinel_market.verification.screen_metrics import Baseline


@dataclass(frozen=True, kw_only=True)
class FailedAudit:
    """The stage that published the first false tensor of a step.

    Attributes:
        cause: The reason for the audit: "rule", "screen", "first step" or "random audit".
        is_violation: Whether the worker had passed an earlier audit. Otherwise it is only dropped.
    """

    stage: int
    cause: str
    is_violation: bool


@dataclass
class ReplicaRound:
    """The steps that the workers of one replica have published in a round.

    Attributes:
        name: A name that no other round of these workers has.
        steps: The claims of all stages, for each accepted step.
    """

    name: str
    workers: Sequence[str]
    steps: list[Sequence[StepClaim]] = field(default_factory=list)


@dataclass(kw_only=True)
class SimulatedVerifier:
    """One verifier for all replicas of a job.

    Attributes:
        rate: The job's `protocol.rounds.audit_rate`.
        flagged_stages: The stages whose own tensors the EMA check has flagged in the newest step.
        num_claims: The number of claims that it has seen, one for each stage and step.
        audited_claims: How many of them were sent to an audit.
    """

    stages: Sequence[StageModel]
    config: TrainingConfig
    secret: bytes
    rate: float
    flagged_stages: set[int] = field(default_factory=set)
    baselines: dict[TensorStream, Baseline] = field(default_factory=dict)
    qualified: set[str] = field(default_factory=set)
    num_claims: int = 0
    audited_claims: int = 0

    def check_step(self, current: ReplicaRound, claims: Sequence[StepClaim]) -> FailedAudit | None:
        """Check the next step of a round. Return the failed audit, or None if the step is provisionally accepted."""
        screening = screen_step(self.baselines, [claim.update for claim in claims])
        self.flagged_stages = {flag.stream.stage for flag in screening.flags}
        causes = {}
        for stage, worker in enumerate(current.workers):
            step = f"{current.name}/{len(current.steps)}"
            if is_drawn(self.secret, worker, step, rate=self.rate):
                causes[stage] = "random audit"
            if worker not in self.qualified:
                causes[stage] = "first step"
            if screening.flags:  # A lie may show only in a later stage, so all stages are audited.
                causes[stage] = "screen"
            if find_broken_rule(self.stages[stage], claims[stage], self.config):
                causes[stage] = "rule"

        self.num_claims += len(claims)
        if finding := self._audit_stages(current, claims, causes):
            return finding
        self.qualified.update(current.workers)
        self.baselines = update_baselines(self.baselines, screening.observations)
        current.steps.append(claims)
        return None

    def end_round(self, current: ReplicaRound) -> FailedAudit | None:
        """Audit one uniformly chosen step of each stage. Return the failed audit, or None."""
        if not current.steps:
            return None
        for stage, worker in enumerate(current.workers):
            claims = random.Random(f"{self.secret.hex()}/{current.name}/{worker}").choice(current.steps)
            if finding := self._audit_stages(current, claims, {stage: "random audit"}):
                return finding
        return None

    def _audit_stages(
        self, current: ReplicaRound, claims: Sequence[StepClaim], causes: dict[int, str]
    ) -> FailedAudit | None:
        """Audit the stages that have a cause."""
        self.audited_claims += len(causes)
        for stage, cause in causes.items():
            if not audit_claim(self.stages[stage], claims[stage], self.config).passed:
                guilty = find_guilty_stage(self.stages, claims, self.config)
                assert guilty is not None
                is_violation = current.workers[guilty] in self.qualified
                return FailedAudit(stage=guilty, cause=causes.get(guilty, cause), is_violation=is_violation)
        return None


def find_guilty_stage(stages: Sequence[StageModel], claims: Sequence[StepClaim], config: TrainingConfig) -> int | None:
    """Audit a step in the order of its computation. Return the stage of the first false tensor, or None."""
    forward = [(model, _forward_pass(claims[model.stage])) for model in stages[:-1]]
    backward = [(model, claims[model.stage]) for model in reversed(stages)]
    for model, claim in forward + backward:
        if not audit_claim(model, claim, config).passed:
            return model.stage
    return None


def _forward_pass(claim: StepClaim) -> StepClaim:
    """Return the forward-only part of a stage's claim, without any gradients."""
    microbatches = tuple(replace(microbatch, output_gradient=None) for microbatch in claim.batch.microbatches)
    outputs = tuple(replace(output, input_gradient=None) for output in claim.update.outputs)
    return StepClaim(claim.weights, replace(claim.batch, microbatches=microbatches), Update(outputs, None))
