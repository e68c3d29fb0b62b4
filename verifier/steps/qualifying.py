"""The qualifying step, with which a new worker shows that its machine reproduces its compute class.

Our definition of a compute class may be incomplete, so a machine can differ from its class without any fraud. Such a
machine fails the qualifying step, and is only dropped. A later false step is a violation, and the report must
include the qualifying step as evidence. `QualifyingSteps` stores that evidence.

- With a single replica, the qualifying step is the lease's first training step, which `StepChecker` always audits.
- In a swarm, the qualifying step is the fixed step of `verification.qualifying`, which `Newcomers` compares with a
  replay. A worker gets on the roster only afterwards, so no round waits for a newcomer's downloads or audit.
  In a mixed job, the step also fixes the class of the lease. See `Newcomers.find_class`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.job_process import JobProcess
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Lease, LeaseId
from sentinel_market.protocol.messages import (
    ClaimDigests,
    QualifyingStepMessage,
    Reason,
    Signed,
    StepEvidence,
    TensorMessage,
    UpdateMessage,
)
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.mapped import Blob, read_mapped
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.evidence import encode_evidence
from sentinel_market.verification.qualifying import compute_qualifying_claim
from sentinel_market.verification.rules import BrokenRuleError, find_broken_rule
from verifier.steps.collector import SignedOutput, SignedStepClaim
from verifier.steps.device import DeviceLock

log = logging.getLogger(__name__)


def pack_step(step: SignedStepClaim | SignedOutput) -> tuple[StepEvidence, Blob]:
    """Return the evidence of a step, and the blob with its tensors."""
    tensors = step.encode_evidence()
    return StepEvidence(message=step.signed.envelope, tensors=digest_blob(tensors)), tensors


class QualifyingSteps:
    """The qualifying steps of one job's leases, kept on the disk so that a restart gives a cheat no second chance.

    Each step has an index file, with the digest of its tensors. A swarm's leases of one stage and class share tensors.
    """

    def __init__(self, folder: Path, spec: JobSpec) -> None:
        self._folder = folder
        self._class_ids = [compute_class.id for compute_class in spec.classes]

    def __contains__(self, worker: LeaseId) -> bool:
        return self.find_class(worker) is not None

    def find_class(self, worker: LeaseId) -> str | None:
        """Return the id of the class in which a worker has qualified, or None."""
        return next((class_id for class_id in self._class_ids if self._index_file(worker, class_id).exists()), None)

    def add(self, step: SignedStepClaim) -> None:
        """Keep an audited step as the qualifying step, unless the worker has one."""
        if step.signed.message.worker not in self:
            self.add_stored(step.signed, self.store(step.claim))

    def store(self, claim: StepClaim) -> str:
        """Write the tensors of a step, and return their digest."""
        tensors = encode_evidence(claim)
        digest = digest_blob(tensors)
        write_atomically(self._tensors_file(digest), tensors)
        return digest

    def add_stored(self, signed: Signed[UpdateMessage | TensorMessage | QualifyingStepMessage], tensors: str) -> None:
        """Record a signed message as its worker's qualifying step. `tensors` is the digest that `store` returned."""
        evidence = StepEvidence(message=signed.envelope, tensors=tensors)
        write_atomically(
            self._index_file(signed.message.worker, signed.message.claim.compute_class), evidence.to_bytes()
        )

    def read(self, worker: LeaseId, class_id: str) -> tuple[StepEvidence, Blob] | None:
        """Return a worker's qualifying step in the form of `pack_step`, or None if a file is absent or damaged."""
        index_file = self._index_file(worker, class_id)
        if not index_file.exists():
            return None
        evidence = _read_index(index_file)
        if evidence is not None:
            with suppress(FileNotFoundError):
                tensors = read_mapped(self._tensors_file(evidence.tensors))
                if digest_blob(tensors) == evidence.tensors:
                    return evidence, tensors
        log.warning(
            "The qualifying step in %s is damaged, so the worker in %s can only be dropped.", self._folder, worker
        )
        return None

    def keep_only(self, workers: Collection[LeaseId], tensors: Iterable[str] = ()) -> None:
        """Delete everything except the steps of these workers and the tensors with these digests."""
        index_files = [self._index_file(worker, class_id) for worker in workers for class_id in self._class_ids]
        kept = set(index_files)
        for index_file in index_files:
            evidence = _read_index(index_file)
            if evidence is not None:
                kept.add(self._tensors_file(evidence.tensors))
        kept.update(self._tensors_file(digest) for digest in tensors)
        for path in set(self._folder.glob("*")) - kept:
            path.unlink()

    def _index_file(self, worker: LeaseId, class_id: str) -> Path:
        return self._folder / f"{worker.slot}-{worker.lease}-{class_id}.json"

    def _tensors_file(self, digest: str) -> Path:
        return self._folder / f"{digest}.safetensors"


def _read_index(path: Path) -> StepEvidence | None:
    with suppress(FileNotFoundError, MalformedError):
        return StepEvidence.from_bytes(path.read_bytes())
    return None


@dataclass(frozen=True)
class _Replay:
    """The verifier's replay of a stage's qualifying step in one class.

    Attributes:
        tensors: The digest of the stored evidence.
    """

    digests: ClaimDigests
    tensors: str


class Newcomers:
    """The workers of a swarm that hold a slot but have not qualified yet. A single replica has no newcomers.

    Attributes:
        failure: The job's own failure, if a qualifying step gives NaN or Inf here, or breaks a rule.
    """

    def __init__(
        self, session: JobSession, process: JobProcess, corpus: Corpus, steps: QualifyingSteps, *, device: DeviceLock
    ) -> None:
        self.failure: Reason | None = None
        self._session = session
        self._process = process
        self._corpus = corpus
        self._steps = steps
        self._device = device
        self._replays: dict[tuple[int, str], _Replay] = {}
        self._refused: set[LeaseId] = set()

    @property
    def evidence(self) -> list[str]:
        """The digests of the stored evidence that later newcomers will share."""
        return [replay.tensors for replay in self._replays.values()]

    def list_eligible(self, snapshot: JobSnapshot) -> set[LeaseId]:
        """Return the holders of slots that may be on the next roster."""
        holders = snapshot.job.holders
        if not self._session.spec.round_kind.qualifies_newcomers:
            return set(holders)
        return {worker for worker in holders if worker in self._steps}

    def list_refused(self, snapshot: JobSnapshot) -> list[LeaseId]:
        """Return the holders of slots whose qualifying step differs from the replay."""
        return [worker for worker in snapshot.job.holders if worker in self._refused]

    def list_awaited(self, snapshot: JobSnapshot) -> list[LeaseId]:
        """Return the holders of an open job's slots that have not posted their qualifying step."""
        if snapshot.job.is_closed or self.failure is not None:
            return []
        return sorted(snapshot.job.holders.keys() - self.list_eligible(snapshot) - self._refused)

    def find_class(self, lease: Lease) -> str:
        """Return the id of a lease's class, which is the class of its stored qualifying step.

        After a lost disk, a worker on the roster may have no stored step. The class that the feed states then counts.
        """
        stored = self._steps.find_class(lease.id)
        if stored is not None:
            return stored
        signed = self._session.feed.find_worker_message(QualifyingStepMessage, lease)
        if signed is not None and signed.message.claim.compute_class in self._process.stages_by_class:
            return signed.message.claim.compute_class
        return self._session.spec.compute_class.id

    def check(self, snapshot: JobSnapshot) -> list[LeaseId]:
        """Compare the qualifying steps that have arrived with the replay, and return their workers.

        Raises:
            ProcessFailedError: The job's process has failed. The call can be repeated.
        """
        checked = []
        for worker in self.list_awaited(snapshot):
            stage = worker.slot % len(self._process.stages)
            try:  # The replays come first, so that no worker is blamed for a step that cannot be computed.
                replays = [self._replay(spec, stage) for spec in self._session.spec.by_class]
            except NonFiniteError:
                self.failure = Reason(cause=Cause.DIVERGED)
                break
            except BrokenRuleError as error:
                self.failure = Reason.from_error(error)
                break
            signed = self._session.feed.find_worker_message(QualifyingStepMessage, snapshot.leases[worker])
            if signed is None:
                continue
            replay = next((replay for replay in replays if replay.digests == signed.message.claim), None)
            if replay is None:
                log.warning("Job %d, %s: %s", snapshot.job.number, worker, self._process.describe_mismatch())
                self._refused.add(worker)
            else:
                self._steps.add_stored(signed, replay.tensors)
            checked.append(worker)
        return checked

    def _replay(self, spec: JobSpec, stage: int) -> _Replay:
        key = stage, spec.compute_class.id
        if key not in self._replays:
            model = self._process.stages_by_class[spec.compute_class.id][stage]
            with self._device:
                claim = compute_qualifying_claim(model, spec, self._corpus)
            config = training_config(spec)
            broken_rule = find_broken_rule(model, claim, config)
            if broken_rule:
                raise BrokenRuleError(broken_rule)
            digests = digest_claim(model, claim, config, class_id=spec.compute_class.id)
            self._replays[key] = _Replay(digests, self._steps.store(claim))
        return self._replays[key]
