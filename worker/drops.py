"""Tell a worker's owner how a lease has ended, and decide when the worker may return to that job."""

import logging
from collections import Counter

from sentinel_market.node.job.feed import Feed
from sentinel_market.node.job.snapshot import read_signing_keys
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.causes import SENTENCES, Cause, Trigger
from sentinel_market.protocol.market import Job, Lease
from sentinel_market.protocol.messages import (
    CASES_TOPIC,
    ROUNDS_TOPIC,
    Finding,
    ReportMessage,
    RoundMessage,
    collect_drops,
)
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import (
    ConfigError,
    CoordinatorUnavailableError,
    JobLossError,
    JobUnavailableError,
)
from worker.job_selection import (
    MAX_LOSSES,
)

log = logging.getLogger(__name__)


class LeaseHistory:
    """Counts the *losses* in each job: the leases that have cost this worker its deposit, or have paid too little.

    Attributes:
        struck_jobs: The ids of the jobs in which the EMA check has struck this worker out.
    """

    def __init__(self, participant: Participant) -> None:
        self.struck_jobs: set[str] = set()
        self._participant = participant
        self._losses: Counter[str] = Counter()

    def explain_end(
        self, job: Job, lease: Lease, mismatch: str, *, num_steps: int = 0, was_unprofitable: bool = False
    ) -> None:
        """Log the earnings of a lease that has computed `num_steps`, and the cause of any drop.

        Args:
            mismatch: The advice for a qualifying step that differs from its replay, or "" if there is none.
            was_unprofitable: Whether the worker has left because the job stalled or paid too little.

        Raises:
            JobUnavailableError: The worker may claim a slot in this job again, but not yet.
            ConfigError: The worker must never claim a slot in this job again.
        """
        lease = self._participant.chain.market.get_lease(job.id, lease.id)
        log.info("Job %d: released slot %d, %s recorded so far.", job.number, lease.id.slot, show_amount(lease.earned))
        cause = finding = None
        has_lost_stake = lease.burnt or lease.slashed
        if has_lost_stake:
            cause, reason, finding = _read_drop(self._participant, job, lease)
            loss = f"The deposit of {show_amount(job.terms.deposit)} is burnt" if lease.burnt else "It is slashed"
            log.warning("Job %d: this worker was dropped: %s. %s.", job.number, reason, loss)
            if mismatch and cause is Cause.QUALIFYING_STEP:
                log.warning("%s", mismatch)
            if cause is Cause.QUALIFYING_STEP:
                raise ConfigError(f"this worker was dropped, because {SENTENCES[cause]}")
            if finding is not None:
                raise ConfigError(f"this worker was dropped, because {_describe_finding(finding)}")
        elif lease.dropped:
            cause, reason, finding = _read_drop(self._participant, job, lease)
            log.warning("Job %d: this worker was dropped: %s. It keeps its deposit.", job.number, reason)
        if cause is Cause.STRUCK:
            self.struck_jobs.add(job.id)

        # `PayTracker` limits the unpaid steps of one lease. This count stops a job from resetting that limit by
        # ending one lease after another.
        is_mostly_unpaid = 2 * lease.earned < num_steps * job.terms.price
        if has_lost_stake or is_mostly_unpaid or was_unprofitable:
            self._losses[job.id] += 1
            if self._losses[job.id] >= MAX_LOSSES:
                raise JobLossError(
                    "it has burnt this worker's deposit, stalled, paid too little or left steps unpaid "
                    f"{self._losses[job.id]} times"
                )
        if (cause is Cause.LAGGARD or cause is Cause.STAYED) and finding is None:
            raise JobUnavailableError(f"this worker was dropped, because {SENTENCES[cause]}")


def _read_drop(participant: Participant, job: Job, lease: Lease) -> tuple[Cause | None, str, Finding | None]:
    """Return the cause of a lease's drop, a sentence for the log, and the finding if an update was refused."""
    rounds, cases = (Feed(participant.coordinator, job.id, topic) for topic in (ROUNDS_TOPIC, CASES_TOPIC))
    try:
        rounds.poll()
        cases.poll()  # A slash can come before the record that drops the worker.
    except CoordinatorUnavailableError as error:
        return None, f"the reason cannot be read, because {error}", None
    keys = read_signing_keys(participant.chain, job.terms.verifier)
    messages = [signed.message for signed in rounds.messages(RoundMessage) if signed.signer in keys]
    findings = [finding for message in messages for finding in message.findings]
    findings += [signed.message.finding for signed in cases.messages(ReportMessage) if signed.signer in keys]
    finding = next((finding for finding in findings if finding.accused == lease.id), None)
    drops = collect_drops(messages)
    if lease.id in drops:
        return drops[lease.id].cause, drops[lease.id].describe(), finding
    return None, "the verifier has published no reason" if finding is None else finding.reason, finding


def _describe_finding(finding: Finding) -> str:
    verdict = "broke a rule" if finding.trigger is Trigger.RULE else "failed the audit"
    return f"its update {verdict}: {finding.reason}"
