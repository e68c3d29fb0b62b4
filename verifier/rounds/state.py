"""What a verifier keeps from one round of a job to the next."""

from collections.abc import Mapping
from dataclasses import replace

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Finding, Reason
from verifier.audits.auditor import Auditor
from verifier.audits.ema import EmaChecks
from verifier.audits.merges import MergeLog
from verifier.audits.proven import ProvenPay
from verifier.audits.replica import Replayer
from verifier.checkpoints.evaluation import ValidationEvaluator
from verifier.checkpoints.manager import CheckpointManager
from verifier.context import JobContext
from verifier.court.qualifying import QualifyingSteps
from verifier.court.reporter import Reporter
from verifier.rounds.follower import Follower
from verifier.rounds.newcomers import Newcomers
from verifier.rounds.obstacles import StorageCheck
from verifier.rounds.shards import ShardCheck
from verifier.rounds.speeds import WorkerTimes
from verifier.rounds.timeouts import WorkerClocks


class VerifierState:
    """The parts of a job's verifier that outlive a round.

    Attributes:
        snapshot: The job on the chain. The loop replaces the snapshot once per iteration, so a decision sees one block.
        follower: Runs the replays before each record, which `--audit sample` seldom requests.
        auditor: Decides the held pay, in the job's mode of audit.
        times: The speeds of a pipeline job's workers, up to the newest record.
        postponed_drops: The faulty drops that a record has left to the next, by the record's digest. So they count only
            while that record is the newest on the chain.
    """

    def __init__(self, context: JobContext) -> None:
        session = context.session
        self.context = context
        self.snapshot = session.snapshot
        self.checkpoints = CheckpointManager(session, context.stages)
        self.evaluator = ValidationEvaluator(context, self.checkpoints)
        self.storage = StorageCheck(context, self.checkpoints)
        self.shards = ShardCheck(context)
        self.qualifying_steps = QualifyingSteps(session.directory / "qualifying_steps", session.spec)
        self.reporter = Reporter(session, self.qualifying_steps)
        self.newcomers = Newcomers(context, self.qualifying_steps)
        self.ema_checks = EmaChecks(context)
        self.replayer = Replayer(session)
        self.follower = Follower(context, self.replayer, self.ema_checks.strikes)
        self.merges = MergeLog(session)
        self.auditor: Auditor | ProvenPay
        if session.spec.audits_every_step:
            self.auditor = ProvenPay(
                session, reporter=self.reporter, merges=self.merges, can_train=self.shards.can_train
            )
        else:
            self.auditor = Auditor(
                context,
                self.checkpoints,
                reporter=self.reporter,
                replayer=self.replayer,
                ema_checks=self.ema_checks,
                merges=self.merges,
                is_reserved=self.follower.needs,
            )
        self.times: dict[LeaseId, WorkerTimes] = {}
        self.postponed_drops: dict[str, Mapping[LeaseId, Reason]] = {}
        # The clocks wait for messages, and one update covers all its local steps.
        timeouts = replace(session.spec.rounds, step_seconds=session.spec.update_seconds)
        participant = session.participant
        self.clocks = WorkerClocks(timeouts, participant.chain.network.contact_seconds, participant.clock)

    @property
    def findings(self) -> dict[LeaseId, Finding]:
        """The refused step of each accused worker. Those that were found after a record also outlive a restart."""
        return {**self.auditor.findings, **self.reporter.findings}
