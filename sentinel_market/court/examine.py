"""What the evidence of a case says: fetched by the hashes on chain, held against the chain and the job's spec, and
recomputed here by the function behind `sentinel evidence replay`. Nothing that anybody states is believed."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.violation_court import Case
from sentinel_market.check.verdict import VerdictKind
from sentinel_market.court.examined import OVERTURNED, UNSERVED, UPHELD, Examined, ended
from sentinel_market.court.log import CourtLog
from sentinel_market.court.sources import Sources, with_time_limit
from sentinel_market.data.batches import Batches
from sentinel_market.data.job_data import fetch_corpus
from sentinel_market.domain.false_record import why_false
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ConfigError, PeerGone, ProtocolError
from sentinel_market.evidence import (
    AnyBundle,
    Known,
    ReplayResult,
    bundle_digest,
    fetch,
    read_any,
    replay_any,
    signing_slots,
)
from sentinel_market.evidence.update import KnownUpdate, read_update_bundle, replay_update
from sentinel_market.models.base import require_base
from sentinel_market.wire.http_client import CoordinatorClient


class Examiner:
    """One program's view of all cases. Specs and data are read once a job."""

    def __init__(
        self,
        client: ChainClient,
        coordinator: CoordinatorClient,
        *,
        needs_data: bool = True,
    ) -> None:
        """``needs_data``: who judges others holds token rows against the job's data, or does not judge. Without it the
        rows of a bundle are believed where the data is not here."""
        self.client, self.coordinator, self.needs_data = client, coordinator, needs_data
        self.log = CourtLog(client)
        self._jobs: dict[int, JobSpec] = {}
        self._rows: dict[int, Batches | None] = {}

    def examine(self, case: Case, handed: Path | None = None) -> Examined:
        """Recompute a case (blocking). ``handed``: a bundle's directory; taken where its hash was reported. PeerGone
        while it is too early, or something is missing for which no reporter is to blame. ConfigError where this machine
        cannot get the job's data or base."""
        self.log.poll()
        opened = self.log.cases.get(case.case_id)
        if opened is None or len(opened.evidence) < case.reporters:
            raise PeerGone("the reports of this case are not deep enough in the chain yet; try again in a moment")
        if case.kind is ViolationKind.FALSE_RECORD:
            return self._record(case, opened.commitment_hash)
        found: list[Examined] = []
        for evidence in dict.fromkeys(opened.evidence):
            found.append(self._fetch_and_examine(case, opened.commitment_hash, evidence, handed))
            if found[-1].ruling == UPHELD:
                return found[-1]
        if any(one.ruling == UNSERVED for one in found):
            with_time_limit(self.coordinator.health)  # raises if it is this machine that reaches nobody
        # One bundle that convicts is enough. So a bundle that proves nothing acquits only when no other can still come.
        rest = (UNSERVED, OVERTURNED) if self.client.now() < case.serve_until else (OVERTURNED, UNSERVED)
        return min(found, key=lambda one: (None, *rest).index(one.ruling))

    def _record(self, case: Case, record_id: bytes) -> Examined:
        records = self.log.records[case.job_id]
        seats = [seat.account for seat in self.client.seats.of_job(case.job_id)]
        record = replace(records[record_id], signers=frozenset(case.accused_seats))
        if reason := why_false(self._spec(case.job_id), seats, record, records.values()):
            return ended(case.case_id, UPHELD, f"the record is false: {reason}")
        if (left := case.serve_until - self.client.now()) > 0:
            raise PeerGone(f"nothing proves the record false yet; a contradicting one may come for {left} s more")
        return ended(case.case_id, OVERTURNED, "the record's pay is possible, and no posted record contradicts it")

    def _spec(self, job_id: int) -> JobSpec:
        if job_id not in self._jobs:
            self._jobs[job_id] = self._sources(job_id).spec()
        return self._jobs[job_id]

    def _data(self, job_id: int) -> Batches | None:
        if job_id not in self._rows:
            spec = self._spec(job_id)
            try:
                self._rows[job_id] = Batches(spec, fetch_corpus(spec, self._sources(job_id)))
            except ConfigError:
                if self.needs_data:
                    raise
                self._rows[job_id] = None
        return self._rows[job_id]

    def _sources(self, job_id: int) -> Sources:
        return Sources(self.client, self.coordinator, job_id)

    def _fetch_and_examine(self, case: Case, commitment: bytes, evidence: bytes, handed: Path | None) -> Examined:
        if handed is not None and bundle_digest(handed) == evidence:
            return self.examine_bundle(case, commitment, evidence, handed)
        with TemporaryDirectory() as name:
            directory = Path(name) / "bundle"
            try:
                with suppress(ProtocolError):  # what has this hash is no bundle: reading it says why
                    fetch(evidence, self._sources(case.job_id), directory)
            except PeerGone:
                return ended(case.case_id, UNSERVED, "the evidence is not served", evidence=evidence)
            return self.examine_bundle(case, commitment, evidence, directory)

    def examine_bundle(self, case: Case, commitment: bytes, evidence: bytes, directory: Path) -> Examined:
        """The ruling that the bundle in ``directory`` supports, by the log as it was polled last. ``evidence``: its
        hash. Errors as of ``examine``."""
        replayed = self._update if case.kind.of_seat else self._work
        try:
            result = replayed(case, commitment, directory)
        except ProtocolError as error:
            return ended(case.case_id, OVERTURNED, f"the evidence proves nothing: {error}", evidence=evidence)
        return _judged(case, evidence, result)

    def _work(self, case: Case, commitment: bytes, directory: Path) -> ReplayResult:
        """A frame or a stage gradient of a worker, recomputed."""
        bundle = read_any(directory)
        message = bundle.commitment.message
        _require_named(commitment, bundle.commitment.digest)
        if (message.job_id, message.slot, message.nonce) != (case.job_id, case.slot, case.nonce):
            who = f"slot {message.slot} of job {message.job_id}, nonce {message.nonce}"
            raise ProtocolError("evidence", f"the statement is one of {who}, who is not accused")
        return replay_any(bundle, bundle_digest(directory), self._known(case, bundle))

    def _update(self, case: Case, commitment: bytes, directory: Path) -> ReplayResult:
        """A stage's update by a verifier, made again from the sums and weights that it signed for."""
        bundle, spec = read_update_bundle(directory), self._spec(case.job_id)
        message = bundle.commitment.message
        _require_named(commitment, bundle.commitment.digest)
        if (message.job_id, message.verifier) != (case.job_id, case.accused):
            who = f"{message.verifier} on job {message.job_id}"
            raise ProtocolError("evidence", f"the statement is one of {who}, who is not accused")
        signer = self.client.seats.of_job(case.job_id)[case.slot].hot_key
        known = KnownUpdate.of_job(spec, self.client.network.domain("JobMarket"), signer)
        return replay_update(bundle, bundle_digest(directory), known)

    def _known(self, case: Case, bundle: AnyBundle) -> Known:
        """Everything that a bundle states and that the chain, the spec or the job's data say for certain."""
        spec = self._spec(case.job_id)
        signers = {slot: self.log.holders.get((case.job_id, slot, nonce), "") for slot, nonce in signing_slots(bundle)}
        step, count = bundle.commitment.message.step, spec.training.microbatches
        strange = [one for one in bundle.microbatches if one >= count]
        if strange or step >= spec.training.steps:
            raise ProtocolError("evidence", f"step {step}, microbatches {strange[:8]} are not in this job")
        # Before the replay, so that a base that is missing on this machine never counts against a reporter.
        require_base(spec.model)
        rows = self._data(case.job_id)
        hashes = None if rows is None else rows.hashes(step, *bundle.microbatches)
        return Known.of_job(spec, self.client.network.domain("JobMarket"), signers, hashes)


def _require_named(commitment: bytes, found: bytes) -> None:
    """ProtocolError unless a bundle holds the very statement that the reports name."""
    if found != commitment:
        raise ProtocolError("evidence", "the bundle is about another statement than the accused one")


def _judged(case: Case, evidence: bytes, result: ReplayResult) -> Examined:
    kind, reason = result.verdict.kind, result.verdict.reason
    if not result.admissible:
        ruling: str | None = OVERTURNED  # who accuses must prove
    else:
        ruling = {VerdictKind.VIOLATION: UPHELD, VerdictKind.ACCEPT: OVERTURNED}.get(kind)
    return ended(case.case_id, ruling, reason, result.lines(), evidence)
