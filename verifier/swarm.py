"""Follow one replica of a swarm through a round, in which it delivers one update for each stage.

The replica's blobs wait on the disk, and are decoded only for a check, an audit or the merge. So a verifier holds the
tensors of one replica at a time, however many there are.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Final

from torch import Tensor

from sentinel_market.node.outbox import read_blob, store_blob
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import DivergedMessage, Message, Signed
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.merge import Contribution
from sentinel_market.train.engine.payloads import decode_gradient, max_output_bytes, max_update_bytes
from sentinel_market.train.engine.step import compute_pipeline_updates
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from verifier.checker import StageFault
from verifier.collector import ExpectedMessage, SignedPart, SignedStep, StepSource, list_messages
from verifier.cuts import find_cut
from verifier.replica import JobContext, ReplicaTracker, StepStatus

_DOWNLOADS: Final = 4
"""This many blobs are downloaded at a time, so that the link is busy during the round trips."""


def clear_spool(session: JobSession) -> None:
    """Delete the blobs of an earlier round."""
    shutil.rmtree(_find_spool(session), ignore_errors=True)


def fetch_spooled(session: JobSession, digest: str, *, max_bytes: int) -> bytes | None:
    """Like `JobSession.fetch_blob`, but keep the blob on the disk for the rest of the round."""
    spool = _find_spool(session)
    if (blob := read_blob(spool, digest)) is None and (
        blob := session.fetch_blob(digest, max_bytes=max_bytes)
    ) is not None:
        spool.mkdir(parents=True, exist_ok=True, mode=0o700)
        store_blob(spool, blob)
    return blob


def _find_spool(session: JobSession) -> Path:
    return session.participant.directory / session.job_id / "updates"


class Inbox(StepSource):
    """The messages of a replica's step that precede the cut, with their blobs on the disk. It decodes none.

    Attributes:
        missing: The messages that have not arrived, in causal order.
    """

    def __init__(self, context: JobContext, snapshot: JobSnapshot, plan: ReplicaPlan) -> None:
        super().__init__(context.session, plan, [snapshot.leases[member] for member in plan.members], plan.cursor)
        self._snapshot = snapshot
        self._stages = context.stages
        self._config = training_config(context.session.spec)
        self._expected = self.missing = list_messages(len(plan.members), self._config.num_microbatches)
        self._arrived: dict[ExpectedMessage, SignedPart] = {}
        self._oversized: set[ExpectedMessage] = set()

    def download(self) -> bool:
        """Download the blobs that have arrived, and return whether the step can be accepted or refused now.

        Raises:
            CoordinatorUnavailableError: The coordinator does not answer.
        """
        posted = {expected: signed for expected in self.missing if (signed := StepSource.find(self, expected))}
        # The cut is read afterwards, so it is known if it precedes any of those messages.
        cut_rank = self._find_cut_rank()
        posted = {expected: signed for expected, signed in posted.items() if self._rank(signed) < cut_rank}
        if posted:
            with ThreadPoolExecutor(_DOWNLOADS, "download") as pool:
                list(pool.map(self._take, posted, posted.values()))
        self.missing = [expected for expected in self.missing if expected not in self._arrived]
        if not self.missing or self.find_failure(self.missing[0].stage) is not None:
            return True
        # An oversized blob refuses the step, once all messages before it have arrived.
        return not self._oversized.isdisjoint(takewhile(self._arrived.__contains__, self._expected))

    def find(self, expected: ExpectedMessage) -> SignedPart | None:
        return self._arrived.get(expected)

    def find_failure(self, stage: int) -> Signed[DivergedMessage] | None:
        signed = super().find_failure(stage)
        return signed if signed is not None and self._rank(signed) < self._find_cut_rank() else None

    def fetch(self, digest: str, max_bytes: int) -> bytes | None:
        return fetch_spooled(self._session, digest, max_bytes=max_bytes)

    def read_update(self, stage: int) -> QuantizedGradient:
        """Return a stage's update, once the step is accepted. Raises CoordinatorUnavailableError."""
        model, digest = self._stages[stage], self._arrived[ExpectedMessage(stage, "update")].message.blob
        if (blob := self.fetch(digest, max_update_bytes(model, self._config))) is None:
            raise CoordinatorUnavailableError(f"the coordinator lacks the update {digest[:12]}")
        return decode_gradient(blob, model, self._config)

    def _take(self, expected: ExpectedMessage, signed: SignedPart) -> None:
        max_bytes = max_update_bytes if expected.kind == "update" else max_output_bytes
        try:
            if self.fetch(signed.message.blob, max_bytes(self._stages[expected.stage], self._config)) is None:
                return
        except MalformedError:  # `StepCollector` meets the same error, and blames the stage.
            self._oversized.add(expected)
        self._arrived[expected] = signed

    def _rank(self, signed: Signed[Message]) -> float:
        return self._session.feed.find_rank(signed)

    def _find_cut_rank(self) -> float:
        cut = find_cut(self._session, self._snapshot)
        return float("inf") if cut is None else self._rank(cut)


class SwarmTracker(ReplicaTracker):
    """A replica of a swarm. It has no state of its own, and no last audit.

    Attributes:
        contributions: For each stage, the accepted update as an input of the merge.
        directions: For each stage, the sample of it from which `verification.agreement` is measured.
    """

    def __init__(
        self, context: JobContext, snapshot: JobSnapshot, plan: ReplicaPlan, *, weights: Sequence[Tensor]
    ) -> None:
        super().__init__(context, snapshot, plan, weights=weights)
        self.contributions: list[Contribution] = []
        self.directions: list[Tensor] = []
        self._inbox = Inbox(context, snapshot, plan)
        # The values of `awaited_message` at which the incomplete step was last decoded, and last audited.
        self._decoded_at: tuple[int, int] | None = None
        self._audited_at: tuple[int, int] | None = None

    @property
    def _source(self) -> StepSource:
        return self._inbox

    @property
    def _missing(self) -> Sequence[ExpectedMessage]:
        return self._inbox.missing

    def check_next_step(self, suspects: Collection[LeaseId]) -> StepStatus:
        if not self._inbox.download():
            return StepStatus.INCOMPLETE
        with self._decoding():
            return super().check_next_step(suspects)

    def check_incomplete_step(self) -> StepStatus:
        """Refuse the step if a message so far is malformed. Its sender is to blame, not the stage that waits for it."""
        if self._decoded_at == self.awaited_message:
            return StepStatus.INCOMPLETE
        with self._decoding():
            status = self._collect()
        self._decoded_at = self.awaited_message
        return status

    def audit_awaited_inputs(self) -> StepStatus:
        if self._audited_at == self.awaited_message:
            return StepStatus.INCOMPLETE
        with self._decoding():
            status = StepStatus.REFUSED if self._collect() is StepStatus.REFUSED else super().audit_awaited_inputs()
        self._audited_at = self.awaited_message
        return status

    def try_awaited_step(self) -> StepStatus:
        with self._decoding():
            return StepStatus.REFUSED if self._collect() is StepStatus.REFUSED else super().try_awaited_step()

    def audit_before_record(self, flag: str) -> StepStatus:
        """Audit all stages of the accepted step if it is flagged, unless they have passed.

        Raises:
            CoordinatorUnavailableError: The disk has lost a blob, and the coordinator does not give it again.
        """
        if not flag or self.audited:
            return StepStatus.ACCEPTED
        step = self._make_collector(self.replica_plan.previous)
        step.collect()
        if step.awaited_stage is not None:
            raise CoordinatorUnavailableError("the coordinator lacks a blob of an accepted step")
        if fault := self._context.checker.audit_step(step.complete_step(), flag=flag):
            return self._refuse(fault)
        self.audited.append(self.replica_plan.cursor)
        self.unaudited.clear()
        return StepStatus.ACCEPTED

    def _take_step(self, step: SignedStep) -> StageFault | None:
        batch = step.updates[0].claim.batch
        self.contributions = [
            Contribution.for_batch(batch, partial(self._inbox.read_update, update.stage), self._config)
            for update in step.updates
        ]
        self.directions = [self._context.checker.sample_direction(update) for update in step.updates]
        return None

    def _run_step(self) -> None:
        compute_pipeline_updates(self._context.stages, self._weights, self._step.batch, config=self._config)

    @contextmanager
    def _decoding(self) -> Iterator[None]:
        """Free the decoded tensors afterwards."""
        try:
            yield
        finally:
            self._collector = None
