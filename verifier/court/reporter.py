"""Publish a worker's fault, and report a violation.

A round calls `Reporter.publish` for each refused step, and `verifier.audits.auditor` for each recorded update that
fails its replay. The reporter posts a finding, which makes all verifiers audit the step. If the step is a violation,
the evidence and a signed report follow, for `verifier.court.judging`.
"""

from __future__ import annotations

import logging

from sentinel_market.node.session import JobSession
from sentinel_market.protocol.market import Lease, LeaseId, Report, pad_address
from sentinel_market.protocol.messages import (
    EvidenceIndex,
    FindingMessage,
    RecordedStep,
    ReportMessage,
    StepMessage,
    to_printable,
)
from sentinel_market.protocol.rounds import ReplicaPlan, number_step
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import short_address
from sentinel_market.verification.cases import derive_replay_key
from verifier.steps.checker import FailedAudit, StageFault
from verifier.steps.qualifying import QualifyingSteps, pack_step

log = logging.getLogger(__name__)

# The outbox keeps an upload until its label is released. This label is never released.
FINDINGS_LABEL = "findings"


def sample_label(sample: int) -> str:
    """Return the outbox's label for the findings and verdicts about a sample, which are kept until it is settled."""
    return f"sample {sample}"


class Reporter:
    """The findings of one verifier in one job. Each worker is reported at most once.

    Attributes:
        accused: The workers whose steps this verifier has refused.
        reported: The accused workers that this verifier has reported to the court.
    """

    def __init__(self, session: JobSession, qualifying_steps: QualifyingSteps) -> None:
        self.accused: set[LeaseId] = set()
        self._session = session
        self._qualifying_steps = qualifying_steps
        self.reported: set[LeaseId] = set()
        self._published: set[tuple[LeaseId, ReplicaPlan | StepMessage, int]] = set()

    @property
    def is_uploading(self) -> bool:
        """Whether a report may still be on its way to the coordinator."""
        outbox = self._session.outbox
        if outbox.refusal:  # A report overtakes an upload that the coordinator may refuse for ever.
            return not outbox.is_sent(FINDINGS_LABEL)
        return bool(self.reported) and not outbox.is_empty(self._session.feed.id)

    def publish(
        self,
        lease: Lease,
        replica: ReplicaPlan | StepMessage,
        fault: StageFault,
        *,
        round_number: int = 0,
        sample: int = 0,
    ) -> None:
        """Publish a finding about a refused step.

        A worker gets one finding in a round, and a second finding only for a violation that follows a lesser fault.

        Args:
            replica: The replica's plan, or a message of the step. Both name the run and the replica.
            round_number, sample: If a record has the step, the fields of `RecordedStep`. The finding then carries
                the step, and each sample gets a finding of its own.
        """
        session, worker = self._session, lease.id
        blobs = [] if worker in self.reported else self._pack_violation(worker, fault.audit)
        if not blobs and (worker, replica, sample) in self._published:
            return
        self._published.add((worker, replica, sample))
        self.accused.add(worker)
        details = to_printable(fault.details)
        reason = to_printable(fault.reason)
        number = number_step(session.spec, replica.replica, fault.cursor)
        where = f"Job {session.snapshot.job.number}, step {number}"
        log.warning("%s: rejected %s: %s (%s). %s", where, short_address(lease.worker), reason, fault.trigger, details)

        evidence = digest_blob(blobs[-1]) if blobs else None
        # The other verifiers delay their votes only for a limited time. So before the record, a finding uploads just
        # the small index of the evidence, and the tensors follow with the report.
        finding_blobs = blobs[-1:]
        recorded = None
        if round_number and fault.audit is not None:
            step, tensors = pack_step(fault.audit.claim)
            finding_blobs.append(tensors)
            recorded = RecordedStep(message=step.message, tensors=step.tensors, round=round_number, sample=sample)
        finding = FindingMessage(
            job=session.job_id,
            accused=worker,
            run=replica.run,
            replica=replica.replica,
            cursor=fault.cursor,
            trigger=fault.trigger,
            details=details,
            reason=reason,
            evidence=evidence,
            ema=fault.ema,
            recorded=recorded,
        )
        session.publish(finding, label=sample_label(sample) if sample else FINDINGS_LABEL, blobs=finding_blobs)
        if blobs and fault.audit is not None:
            self._report(lease, fault.audit, blobs)

    def _report(self, lease: Lease, audit: FailedAudit, blobs: list[Blob]) -> None:
        assert audit.result is not None
        session = self._session
        participant = self._session.participant
        report = Report(
            job=session.job_id,
            accused=lease.id,
            key=lease.key,
            reporter=participant.account,
            violation=pad_address(derive_replay_key(audit.result).address),
            evidence=digest_blob(blobs[-1]),
        )
        case_id = participant.chain.domain.report_digest(report)
        signature = participant.key.sign(bytes.fromhex(case_id)).hex()
        message = ReportMessage(job=session.job_id, report=report, signature=signature)
        session.publish(message, label=FINDINGS_LABEL, blobs=blobs)
        self.reported.add(lease.id)
        accused = short_address(lease.worker)
        log.info("Job %d: reported %s in case %s.", session.snapshot.job.number, accused, case_id[:8])

    def _pack_violation(self, worker: LeaseId, audit: FailedAudit | None) -> list[Blob]:
        """Return the blobs of the evidence with the index last, or no blobs if the step is no violation.

        A violation is a step that differs from its replay, in a compute class in which the worker has qualified and
        the network slashes.
        """
        if audit is None or audit.result is None:
            return []
        compute_class = self._session.spec.in_class(audit.claim.class_id).compute_class
        if not self._session.participant.chain.network.slashes_in(compute_class):
            return []
        qualifying = self._qualifying_steps.read(worker, compute_class.id)
        if qualifying is None:
            return []
        qualifying_step, qualifying_tensors = qualifying
        false_step, false_tensors = pack_step(audit.claim)
        index = EvidenceIndex(qualifying_step=qualifying_step, false_step=false_step)
        return [qualifying_tensors, false_tensors, index.to_bytes()]
