"""Screen each step, audit it if there is a cause, and find the guilty pipeline stage.

`verifier.replica` calls `StepChecker.check_step` for each complete step. The *screen* compares the step's tensors with
*baselines*, which are moving averages of earlier steps, and flags outliers. An *audit* recomputes a *step claim*: the
weights, inputs and outputs that a worker has signed. A flag alone never refuses a step. It causes an audit, and puts
the worker on *probation*, which doubles its rate of random audits for some steps.
"""

from __future__ import annotations

import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from sentinel_market.config.job import JobSpec
from sentinel_market.protocol.market import GenerationId
from sentinel_market.protocol.messages import Cause, ScreenHistory
from sentinel_market.training.job import training_config
from sentinel_market.training.model import StageModel
from sentinel_market.verification.audit import AuditOutcome, AuditResult, audit_claim
from sentinel_market.verification.rules import find_broken_rule
from sentinel_market.verification.sampling import Probation, audit_rate, is_drawn
from sentinel_market.verification.screen import ScreenFlag, Screening, TensorStream, screen_step, update_baselines
from sentinel_market.verification.screen_log import ScreenLog, build_history, log_step
from sentinel_market.verification.screen_metrics import Baseline
from verifier.collector import SignedStepClaim

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class StageFault:
    """The reason why the worker of a stage is dropped.

    Attributes:
        reason: What is wrong with the step.
        cause: Why the step was checked.
        details: The screen's figures, or the broken rule.
        violation: The false step claim, if it is gross enough for a report to the court.
        screen: The history of the metric that the web page plots.
    """

    stage: int
    reason: str
    cause: Cause = "rule"
    details: str = ""
    violation: SignedStepClaim | None = None
    screen: ScreenHistory | None = None


@dataclass(frozen=True)
class CheckResult:
    """The result for a complete step: the stages that were audited, and the fault if an audit has failed."""

    audited: frozenset[int]
    fault: StageFault | None


class StepChecker:
    """The state of one verifier's checks in one job: the screen's baselines, probations, and its secret for draws."""

    def __init__(self, spec: JobSpec, stages: Sequence[StageModel]) -> None:
        self._spec = spec
        self._stages = stages
        self._config = training_config(spec)
        # Workers must not know which steps are drawn for an audit, nor which rows of a large tensor are screened.
        self._secret = secrets.token_bytes(32)
        self._screen_offset = secrets.randbits(31)
        self._baselines: dict[TensorStream, Baseline] = {}
        self._screen_logs: dict[int, ScreenLog] = defaultdict(dict)  # The key is the replica.
        self._probation: dict[GenerationId, Probation] = defaultdict(Probation)
        self._accepted_steps: Counter[GenerationId] = Counter()
        # A round is checked again when a worker becomes a suspect. So remember the steps that have entered the
        # baselines, and the results of audits. Both are keyed by the digest of the signed message.
        self._screened: set[str] = set()
        self._results: dict[str, AuditResult] = {}

    def begin_round(self) -> None:
        """Forget the results of the previous round."""
        self._screened.clear()
        self._results.clear()

    def check_step(
        self,
        updates: Sequence[SignedStepClaim],
        tensors: Sequence[SignedStepClaim],
        *,
        suspects: Collection[GenerationId],
    ) -> CheckResult:
        """Screen the updates of one step, and audit those for which there is a cause.

        Args:
            updates: The claim of each stage about the whole step.
            tensors: The claims about single microbatches, in causal order. They show which stage has lied first.
            suspects: Every step of these workers is audited.
        """
        # Screen all stages.
        published = [update.claim.update for update in updates]
        screening = screen_step(self._baselines, published, offset=self._screen_offset)
        step = updates[0].signed.message
        screen_log = log_step(self._screen_logs[step.replica], step.cursor, screening)

        # Audit a stage for a broken rule, a flag, a random draw, or an earlier finding.
        causes = {update.stage: self._find_cause(update, screening, suspects) for update in updates}
        audited = [update for update in updates if causes[update.stage] is not None]
        failed = [update for update in audited if self._audit(update).outcome is not AuditOutcome.ACCEPTED]

        if failed:
            guilty = self._find_guilty(failed, tensors)
            # The guilty stage may have had no cause of its own, if the audit of another stage has led to it.
            cause, details = causes[guilty.stage] or causes[failed[0].stage] or ("rule", "")
            history = build_history(screen_log, guilty.stage, _find_flag(screening, guilty.stage))
            fault = replace(self._make_fault(guilty, cause, details), screen=history)
            return CheckResult(audited=frozenset(), fault=fault)

        # The baselines learn from each accepted step once, even if its round is checked again.
        if updates[0].signed.digest not in self._screened:
            self._screened.add(updates[0].signed.digest)
            self._screen_logs[step.replica] = screen_log
            self._learn_from_step(updates, screening)
        return CheckResult(audited=frozenset(update.stage for update in audited), fault=None)

    def audit_tensors(self, tensors: Sequence[SignedStepClaim]) -> StageFault | None:
        """Audit the tensors of an incomplete step. Return the fault of the first false one, or None."""
        first_false = self._find_first_false_tensor(tensors)
        if first_false is None:
            return None
        return self._make_fault(first_false, "suspect", "a later stage could not go on")

    def _find_cause(
        self, update: SignedStepClaim, screening: Screening, suspects: Collection[GenerationId]
    ) -> tuple[Cause, str] | None:
        """Return why an update must be audited, with the figures, or None."""
        message = update.signed.message
        if broken_rule := find_broken_rule(self._stages[update.stage], update.claim, self._config):
            return "rule", broken_rule
        if flag := _find_flag(screening, update.stage):
            # A flag taints the other stages too. Their values may enter the averages only after an audit.
            return "screen", str(flag)
        verification, total_steps = self._spec.verification, self._spec.training.steps
        num_audits = total_steps if verification.audit == "all" else verification.num_audits
        rate = audit_rate(num_audits, total_steps, on_probation=self._probation[message.worker].is_active)
        steps_before = self._accepted_steps[message.worker]
        if is_drawn(self._secret, str(message.worker), steps_before, rate=rate):
            return "random audit", "" if steps_before else "a worker's first step is always audited"
        return ("suspect", "") if message.worker in suspects else None

    def _learn_from_step(self, updates: Sequence[SignedStepClaim], screening: Screening) -> None:
        """Add an accepted step to the baselines. If it was flagged, all its stages have passed an audit."""
        self._baselines = update_baselines(self._baselines, screening.observations)
        for update in updates:
            worker = update.signed.message.worker
            flagged = any(flag.stream.stage == update.stage for flag in screening.flags)
            self._probation[worker] = self._probation[worker].after_step(flagged=flagged)
            self._accepted_steps[worker] += 1
        if screening.flags:
            step_number = updates[0].signed.message.cursor + 1
            log.info("Step %d has passed its audit, though the %s.", step_number, screening.flags[0])

    def _find_guilty(self, failed: Sequence[SignedStepClaim], tensors: Sequence[SignedStepClaim]) -> SignedStepClaim:
        """Return the claim of the stage to drop, after at least one update has failed its audit.

        A violation is false whatever the inputs were. But an honest stage is rejected if a false input overflows in it.
        Then the sender of the first false tensor is guilty, and its whole update is the better evidence.
        """
        if all(self._audit(update).outcome is AuditOutcome.VIOLATION for update in failed):
            return failed[0]
        first_false = self._find_first_false_tensor(tensors) or failed[0]
        return next((update for update in failed if update.stage == first_false.stage), first_false)

    def _find_first_false_tensor(self, tensors: Sequence[SignedStepClaim]) -> SignedStepClaim | None:
        return next((tensor for tensor in tensors if self._audit(tensor).outcome is not AuditOutcome.ACCEPTED), None)

    def _audit(self, claim: SignedStepClaim) -> AuditResult:
        """Audit a step claim, or return the result from earlier in this round."""
        digest = claim.signed.digest
        if digest not in self._results:
            self._results[digest] = audit_claim(self._stages[claim.stage], claim.claim, self._config)
        return self._results[digest]

    def _make_fault(self, claim: SignedStepClaim, cause: Cause, details: str) -> StageFault:
        result = self._audit(claim)
        violation = claim if result.outcome is AuditOutcome.VIOLATION else None
        return StageFault(stage=claim.stage, reason=result.reason, cause=cause, details=details, violation=violation)


def _find_flag(screening: Screening, stage: int) -> ScreenFlag | None:
    """Return the first flag of a stage, or else the first flag of the step."""
    own_flags = [flag for flag in screening.flags if flag.stream.stage == stage]
    return next(iter(own_flags or screening.flags), None)
