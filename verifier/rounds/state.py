"""What a verifier keeps from one round of a job to the next."""

from __future__ import annotations

from dataclasses import replace

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Finding
from verifier.audits.auditor import Auditor
from verifier.checkpoints.evaluation import ValidationEvaluator
from verifier.checkpoints.manager import CheckpointManager
from verifier.checkpoints.weights import WeightsCheck
from verifier.court.reporter import Reporter
from verifier.rounds.obstacles import StorageCheck
from verifier.rounds.shards import ShardCheck
from verifier.rounds.timeouts import WorkerClocks
from verifier.steps.context import JobContext
from verifier.steps.ema import EmaChecks
from verifier.steps.qualifying import Newcomers


class VerifierState:
    """The parts of a job's verifier that outlive a round.

    Attributes:
        snapshot: The job on the chain. The loop replaces it once per iteration, so that a decision sees only one block.
    """

    def __init__(self, context: JobContext) -> None:
        session = context.session
        self.context = context
        self.snapshot = session.snapshot
        self.checkpoints = CheckpointManager(session, context.stages)
        self.weights_check = WeightsCheck(context, self.checkpoints)
        self.evaluator = ValidationEvaluator(context, self.checkpoints)
        self.storage = StorageCheck(context, self.checkpoints)
        self.shards = ShardCheck(context)
        self.reporter = Reporter(session, context.qualifying_steps)
        self.newcomers = Newcomers(
            session, context.process, context.corpus, context.qualifying_steps, device=context.checker.device
        )
        self.ema_checks = EmaChecks(context)
        self.auditor = Auditor(
            context,
            self.checkpoints,
            reporter=self.reporter,
            weights_check=self.weights_check,
            ema_checks=self.ema_checks,
        )
        # The clocks wait for messages, and one update covers all its local steps.
        timeouts = replace(session.spec.rounds, step_seconds=session.spec.update_seconds)
        participant = session.participant
        self.clocks = WorkerClocks(timeouts, participant.chain.network.contact_seconds, participant.clock)

    @property
    def findings(self) -> dict[LeaseId, Finding]:
        """The refused step of each accused worker. Those that were found after a record also outlive a restart."""
        return {**self.auditor.findings, **self.reporter.findings}
