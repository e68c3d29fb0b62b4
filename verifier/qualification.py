"""Store the step with which each worker has qualified: the first one that passed an audit.

Our definition of a compute class may be incomplete, so a machine can differ from its class without any fraud. Such a
machine fails its first audit, and is only dropped. A later false step is a violation, and the report must include the
qualifying step. The files are on disk, so a restart of the verifier does not give a cheat a second first step.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import StepEvidence
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.evidence import encode_evidence
from sentinel_market.verification.rules import can_qualify
from verifier.collector import SignedStepClaim

log = logging.getLogger(__name__)


def pack_step(step: SignedStepClaim) -> tuple[StepEvidence, bytes]:
    """Return the evidence of a step, and the blob with its tensors."""
    tensors = encode_evidence(step.claim)
    return StepEvidence(message=step.signed.envelope, tensors=digest_blob(tensors)), tensors


class Qualifications:
    """The qualifying steps of one job's leases, in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def __contains__(self, worker: LeaseId) -> bool:
        index_file, _ = self._files(worker)
        return index_file.exists()

    def add(self, step: SignedStepClaim) -> None:
        """Keep a step that has passed its audit, if it is the first with which its worker can qualify."""
        worker = step.signed.message.worker
        if worker not in self and can_qualify(step.claim):
            evidence, tensors = pack_step(step)
            index_file, tensors_file = self._files(worker)
            write_atomically(tensors_file, tensors)
            write_atomically(index_file, evidence.to_bytes())

    def read(self, worker: LeaseId) -> tuple[StepEvidence, bytes] | None:
        """Return a worker's qualifying step in the form of `pack_step`, or None if it is absent or damaged."""
        if worker not in self:
            return None
        index_file, tensors_file = self._files(worker)
        with suppress(FileNotFoundError, MalformedError):
            evidence, tensors = StepEvidence.from_bytes(index_file.read_bytes()), tensors_file.read_bytes()
            if digest_blob(tensors) == evidence.tensors:
                return evidence, tensors
        log.warning("%s is damaged, so the worker in %s can only be dropped.", tensors_file, worker)
        return None

    def keep_only(self, workers: Iterable[LeaseId]) -> None:
        """Delete the steps of all other workers."""
        kept = {path for worker in workers for path in self._files(worker)}
        for path in set(self._folder.glob("*")) - kept:
            path.unlink()

    def _files(self, worker: LeaseId) -> tuple[Path, Path]:
        stem = self._folder / f"{worker.slot}-{worker.lease}"
        return stem.with_suffix(".json"), stem.with_suffix(".safetensors")
