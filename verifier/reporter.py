"""Publish a worker's fault to the other verifiers, and report a violation to the Court contract.

`verifier.loop` calls `Reporter.publish` for each step that it refuses. That posts a finding, which makes all verifiers
audit the worker. If the step is a violation, its evidence is uploaded, and `send_reports` opens a case on the chain.
"""

from __future__ import annotations

import logging

from sentinel_market.protocol.market import GenerationId, Report
from sentinel_market.protocol.messages import EvidenceIndex, FindingMessage, digest_blob, to_printable
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.runtime.session import JobSession
from sentinel_market.utils.errors import TransactionRejectedError
from verifier.checker import FailedAudit, StageFault
from verifier.qualification import Qualifications, pack_step

log = logging.getLogger(__name__)

# The outbox keeps an upload until its label is released. This label is never released.
_LABEL = "findings"


class Reporter:
    """The findings of one verifier in one job. It reports each worker once.

    Attributes:
        accused: The workers that it has found at fault.
        pending: The reports that wait for the upload of their evidence.
    """

    def __init__(self, session: JobSession, qualifications: Qualifications) -> None:
        self.accused: set[GenerationId] = set()
        self.pending: list[Report] = []
        self._session = session
        self._qualifications = qualifications
        self._reported: set[GenerationId] = set()

    def publish(self, replica: ReplicaPlan, fault: StageFault) -> None:
        """Publish a finding about a refused step.

        Each worker gets one finding. It gets a second one only for a violation, if the first was about a lesser fault.
        """
        session, worker = self._session, replica.members[fault.stage]
        if worker in self._reported:
            return
        blobs = self._pack_violation(worker, fault.audit)
        if not blobs and worker in self.accused:
            return
        self.accused.add(worker)
        details, reason = to_printable(fault.details), to_printable(fault.reason)
        step = fault.cursor + 1
        log.warning("Step %d of %s is refused: %s. Cause: %s. %s", step, worker, reason, fault.cause, details)

        evidence = None
        if blobs and fault.audit is not None:
            evidence = digest_blob(blobs[-1])
            self._reported.add(worker)
            self.pending.append(
                Report(
                    job=session.job_id,
                    accused=worker,
                    reporter=session.participant.account,
                    violation=fault.audit.claim.signed.digest,
                    evidence=evidence,
                )
            )
        finding = FindingMessage(
            job=session.job_id,
            accused=worker,
            replica=replica.replica,
            cursor=fault.cursor,
            cause=fault.cause,
            details=details,
            reason=reason,
            evidence=evidence,
            screen=fault.screen,
        )
        session.publish(finding, label=_LABEL, blobs=blobs)

    def _pack_violation(self, worker: GenerationId, audit: FailedAudit | None) -> list[bytes]:
        """Return the blobs of the evidence with its index last, or none if the step is no violation.

        A violation is a step that differs from a finite replay, by a worker that has qualified, in a compute class in
        which the network slashes.
        """
        session = self._session
        is_slashable = session.spec.compute_class.is_slashable(session.participant.chain.network.slashing_classes)
        if audit is None or audit.result is None or not is_slashable:
            return []
        if (qualification := self._qualifications.read(worker)) is None:
            return []
        qualifying_step, qualifying_tensors = qualification
        false_step, false_tensors = pack_step(audit.claim)
        index = EvidenceIndex(qualifying_step=qualifying_step, false_step=false_step, result=audit.result)
        return [qualifying_tensors, false_tensors, index.to_bytes()]

    def send_reports(self) -> None:
        """Send the reports whose evidence is at the coordinator. Raises ChainUnavailableError."""
        session = self._session
        if not self.pending or not session.outbox.is_empty(session.feed.id):
            return
        for report in list(self.pending):
            try:
                case_id = session.participant.chain.court.report_violation(report)
                log.info("Reported %s. The case is %s.", report.accused, case_id)
            except TransactionRejectedError as error:
                if error.name not in ("AlreadyReported", "StakeNotLocked"):
                    log.warning("The worker in %s is dropped, but cannot be reported: %s", report.accused, error)
            self.pending.remove(report)
