"""The newest checkpoint of a job, and the signed record that proves it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from sentinel_market.chain.eip712 import Domain
from sentinel_market.domain.job_settings import StartSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.step_record import NONE
from sentinel_market.errors import ChainMismatch, ConfigError, PeerGone, ProtocolError
from sentinel_market.wire.dto import StepView
from sentinel_market.wire.http_client import CoordinatorClient, Refused
from sentinel_market.wire.records import check_quorum
from sentinel_market.wire.relay_pb2 import SignedRecord

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient


@dataclass(frozen=True)
class Checkpoint:
    """A job after ``steps`` of its steps. ``signed`` has the hashes of each stage's weights and optimizer state, which
    are also the digests of their blobs. ``verifiers``: the hot keys of the job's seats."""

    job_id: int
    spec: JobSpec
    steps: int
    domain: Domain
    verifiers: tuple[str, ...]
    signed: SignedRecord
    earned: Mapping[str, int]
    """What the record pays each account, in base units."""

    @property
    def record_step(self) -> int:
        """The step of the record. After an early stop it is the first step that was not trained."""
        return self.steps - bool(self.signed.work)

    @classmethod
    def of(cls, job_id: int, spec: JobSpec, domain: Domain, verifiers: Sequence[str], data: bytes) -> Checkpoint:
        """From the bytes of a signed record. ChainMismatch unless a quorum of ``verifiers`` signed it for this job."""
        try:
            signed = SignedRecord.FromString(data)
            cheque = check_quorum(domain, job_id, signed, verifiers, spec.seats.quorum)
            if len(signed.new_weights) != spec.parallelism.stages:
                raise ProtocolError("record", f"it names {len(signed.new_weights)} stages")
            if signed.checkpoint == NONE:
                raise ProtocolError("record", "it names no checkpoint")
        except (DecodeError, ProtocolError) as error:
            raise ChainMismatch(f"the signed record of job {job_id} is not valid ({error})") from None
        steps = cheque.record.step + bool(signed.work)
        return cls(job_id, spec, steps, domain, tuple(sorted(verifiers)), signed, cheque.amounts)


def continued(checkpoint: Checkpoint, steps: int = 0) -> JobSpec:
    """The spec of a job that does ``steps`` more steps; 0: those that the old job had left.

    Weights, moments and the order of the data go on where they were. The learning rate is that of one job with all the
    steps. Replicas, seats and money may be changed afterwards. Raises ConfigError, JobSpecError.
    """
    spec, done = checkpoint.spec, checkpoint.steps
    old = spec.training
    steps = steps or old.steps - done
    if not steps:
        raise ConfigError(f"job {checkpoint.job_id} has done all its {done} steps; say how much more to train")
    start = StartSection(
        job=checkpoint.job_id,
        steps=spec.start.steps + done,
        sequences=spec.start.sequences + done * old.microbatches * old.microbatch_size,
        weights=" ".join(one.hex() for one in checkpoint.signed.new_weights),
        states=" ".join(one.hex() for one in checkpoint.signed.new_states),
    )
    warmup = min(old.warmup_steps, start.steps + steps)
    training = replace(old, steps=steps, epoch_steps=min(old.epoch_steps, steps), warmup_steps=warmup)
    return replace(spec, start=start, training=training).checked()


def published_steps(coordinator: CoordinatorClient, job_id: int) -> list[StepView]:
    """All steps that the verifiers have published, in order. Raises PeerGone."""
    steps: dict[int, StepView] = {}
    since = 0
    while True:
        try:
            page = coordinator.metrics(job_id, since)
        except Refused as error:
            if error.code != "unknown-job":
                raise
            return []  # the coordinator has not indexed the job yet
        steps |= {one.step: one for one in page.steps}
        if page.next_since <= since:
            return list(steps.values())
        since = page.next_since


def newest_checkpoint(chain: ChainClient, coordinator: CoordinatorClient, job_id: int) -> Checkpoint:
    """Checked against the job's seats on the chain. ConfigError where there is none; PeerGone."""
    found = newest_among(chain, coordinator, job_id, published_steps(coordinator, job_id))
    if found is None:
        raise ConfigError(f"job {job_id} has no checkpoint yet; `sentinel job watch {job_id}` shows how far it is")
    return found


def newest_among(
    chain: ChainClient, coordinator: CoordinatorClient, job_id: int, steps: Sequence[StepView]
) -> Checkpoint | None:
    """The last checkpoint of these steps. One verifier can publish anything, so a false record is passed over.
    Raises PeerGone."""
    named = [(one.step, digest) for one in steps for digest in one.records]
    if not named:
        return None
    spec = coordinator.spec(chain.market.job(job_id).spec_digest)
    domain, verifiers = chain.network.domain("JobMarket"), [seat.hot_key for seat in chain.seats.of_job(job_id)]
    for step, digest in reversed(named):
        try:
            found = Checkpoint.of(job_id, spec, domain, verifiers, coordinator.get(digest))
        except ChainMismatch:
            continue
        except PeerGone as error:
            if isinstance(error.__cause__, Refused) and error.__cause__.status == HTTPStatus.NOT_FOUND:
                continue
            raise
        if found.record_step == step:
            return found
    return None
