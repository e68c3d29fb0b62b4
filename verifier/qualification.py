"""Store the step with which each worker has qualified: its first audited one, or that of `verifier.newcomers`.

Our definition of a compute class may be incomplete, so a machine can differ from its class without any fraud. Such a
machine fails its first audit, and is only dropped. A later false step is a violation, and the report must include the
qualifying step. The files are on disk, so a restart of the verifier does not give a cheat a second first step.

Each lease has an index, which names its tensors by their digest. In a swarm, all leases of a stage share those.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import QualificationMessage, Signed, StepEvidence, TensorMessage, UpdateMessage
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.claims import StepClaim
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
        return self._index_file(worker).exists()

    def add(self, step: SignedStepClaim) -> None:
        """Keep a step that has passed its audit, if it is the first with which its worker can qualify."""
        if step.signed.message.worker not in self and can_qualify(step.claim):
            self.add_stored(step.signed, self.store(step.claim))

    def store(self, claim: StepClaim) -> str:
        """Write the tensors of a step, and return their digest."""
        tensors = encode_evidence(claim)
        digest = digest_blob(tensors)
        write_atomically(self._tensors_file(digest), tensors)
        return digest

    def add_stored(self, signed: Signed[UpdateMessage | TensorMessage | QualificationMessage], tensors: str) -> None:
        """Qualify the worker of a message whose claim is that of these stored tensors."""
        evidence = StepEvidence(message=signed.envelope, tensors=tensors)
        write_atomically(self._index_file(signed.message.worker), evidence.to_bytes())

    def read(self, worker: LeaseId) -> tuple[StepEvidence, bytes] | None:
        """Return a worker's qualifying step in the form of `pack_step`, or None if it is absent or damaged."""
        if worker not in self:
            return None
        if (evidence := self._read_index(worker)) is not None:
            with suppress(FileNotFoundError):
                if digest_blob(tensors := self._tensors_file(evidence.tensors).read_bytes()) == evidence.tensors:
                    return evidence, tensors
        log.warning(
            "The qualifying step in %s is damaged, so the worker in %s can only be dropped.", self._folder, worker
        )
        return None

    def keep_only(self, workers: Collection[LeaseId], tensors: Iterable[str] = ()) -> None:
        """Delete the steps of all other workers, and all other tensors."""
        named = (evidence.tensors for evidence in map(self._read_index, workers) if evidence is not None)
        kept = {*map(self._index_file, workers), *map(self._tensors_file, (*named, *tensors))}
        for path in set(self._folder.glob("*")) - kept:
            path.unlink()

    def _read_index(self, worker: LeaseId) -> StepEvidence | None:
        with suppress(FileNotFoundError, MalformedError):
            return StepEvidence.from_bytes(self._index_file(worker).read_bytes())
        return None

    def _index_file(self, worker: LeaseId) -> Path:
        return self._folder / f"{worker.slot}-{worker.lease}.json"

    def _tensors_file(self, digest: str) -> Path:
        return self._folder / f"{digest}.safetensors"
