"""Note a worker's fault, and report a violation.

A round calls `Reporter.accuse` for each refused step, and `verifier.audits.auditor` for each recorded update that fails
its replay. The round's message later explains the worker's drop with the finding. If the step is a violation, the
evidence and a signed report are published for `verifier.court.judging`, at once or through `held_reports`.
"""

import logging
from collections.abc import Callable, Sequence

from sentinel_market.node.job.session import JobSession
from sentinel_market.protocol.market import Lease, LeaseId, Report, pad_address
from sentinel_market.protocol.messages import EvidenceIndex, Finding, ReportMessage, StepEvidence, to_printable
from sentinel_market.protocol.rounds import number_step
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import short_address
from sentinel_market.verification.cases import derive_replay_key
from verifier.court.faults import FailedAudit, StageFault
from verifier.court.qualifying import QualifyingSteps

log = logging.getLogger(__name__)

# The outbox keeps an upload until its label is released. This label is never released.
REPORTS_LABEL = "reports"

Deliver = Callable[[ReportMessage, Sequence[Blob]], None]
"""Takes a signed report, and the blobs of its evidence."""


class Reporter:
    """The verifier's findings in one job. Each worker is reported at most once.

    Attributes:
        findings: For each accused worker, its first refused step, or else the step for which it is reported.
        reported: The accused workers that the verifier has reported to the court.
    """

    def __init__(self, session: JobSession, qualifying_steps: QualifyingSteps) -> None:
        self.findings: dict[LeaseId, Finding] = {}
        self.reported: set[LeaseId] = set()
        self._session = session
        self._qualifying_steps = qualifying_steps

    @property
    def is_uploading(self) -> bool:
        """Whether a report may still be on its way to the coordinator."""
        outbox = self._session.outbox
        if outbox.refusal:  # A report overtakes an upload that the coordinator may refuse for ever.
            return not outbox.is_sent(REPORTS_LABEL)
        return bool(self.reported) and not outbox.is_empty(self._session.feed.id)

    def accuse(self, lease: Lease, replica: int, fault: StageFault, *, deliver: Deliver | None = None) -> Finding:
        """Note a refused step, report the step if it is a first violation, and return the worker's finding.

        Args:
            deliver: Gets the report in place of `publish`.
        """
        session, worker = self._session, lease.id
        blobs = [] if worker in self.reported else self._pack_violation(worker, fault.audit)
        if not blobs and worker in self.findings:
            return self.findings[worker]
        finding = self.findings[worker] = Finding(
            accused=worker,
            replica=replica,
            cursor=fault.cursor,
            trigger=fault.trigger,
            details=to_printable(fault.details),
            reason=to_printable(fault.reason),
            ema=fault.ema,
        )
        where = f"Job {session.snapshot.job.number}, step {number_step(session.spec, replica, fault.cursor)}"
        accused = short_address(lease.worker)
        log.warning("%s: rejected %s: %s (%s). %s", where, accused, finding.reason, fault.trigger, finding.details)
        if blobs and fault.audit is not None:
            deliver = deliver or self.publish
            deliver(self._sign_report(lease, finding, fault.audit, blobs), blobs)
            self.reported.add(lease.id)
        return finding

    def publish(self, message: ReportMessage, blobs: Sequence[Blob]) -> None:
        """Queue the upload of a report with its evidence."""
        session = self._session
        session.publish(message, label=REPORTS_LABEL, blobs=blobs)
        case_id = session.participant.chain.domain.report_digest(message.report)
        number, accused = session.snapshot.job.number, message.report.accused
        log.info("Job %d: reported the worker in %s, in case %s.", number, accused, case_id[:8])

    def _sign_report(self, lease: Lease, finding: Finding, audit: FailedAudit, blobs: list[Blob]) -> ReportMessage:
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
        return ReportMessage(job=session.job_id, report=report, signature=signature, finding=finding)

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
        false_tensors = audit.claim.encode_evidence()
        false_step = StepEvidence(message=audit.claim.signed.envelope, tensors=digest_blob(false_tensors))
        index = EvidenceIndex(qualifying_step=qualifying_step, false_step=false_step)
        return [qualifying_tensors, false_tensors, index.to_bytes()]
