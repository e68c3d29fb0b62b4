"""Download the blobs of a swarm's replica to the disk.

The blobs are decoded only for a check, an audit or the merge. Large blobs are memory-mapped, so memory use does not
grow with the number of replicas.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Final

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import decode_gradient, max_output_bytes, max_update_bytes
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.node.outbox import read_blob, store_blob
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.messages import Envelope
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.files import sync_directory
from sentinel_market.utils.mapped import Blob
from verifier.steps.collector import ExpectedMessage, SignedPart, SignedStep, StepSource, list_messages
from verifier.steps.context import JobContext

_DOWNLOADS: Final = 4
"""This many blobs are downloaded at a time, so that the link is busy during the round trips."""


class StoredStep(JsonModel):
    """An accepted step, kept for an audit after the record. The feed's cache forgets recorded steps.

    Attributes:
        checkpoint: The digest of the checkpoint from which the step began.
        blobs: The digests of the step's blobs and data shards, which are in the spool.
        messages: Without local steps, the messages that name those blobs.
        updates, steps: With local steps, the messages of `SignedReplica`. Their replay needs no blob but the shards.
    """

    plan: ReplicaPlan
    checkpoint: str | None
    blobs: list[str]
    messages: list[tuple[ExpectedMessage, Envelope]] = []  # noqa: RUF012 (pydantic copies a default)
    updates: dict[int, Envelope] = {}  # noqa: RUF012
    steps: dict[int, list[Envelope]] = {}  # noqa: RUF012

    @property
    def weights_file(self) -> str:
        """The name of the file in the spool with the step's weights. All steps of a round share it."""
        return f"{self.checkpoint}.weights"


def store_step(session: JobSession, update: str, step: StoredStep) -> None:
    """Write a step into the spool, under the digest of its `RecordedUpdate`."""
    spool = find_spool(session)
    spool.mkdir(parents=True, exist_ok=True, mode=0o700)
    (spool / f"{update}.json").write_bytes(step.to_bytes())


def find_stored_step(session: JobSession, update: str) -> StoredStep | None:
    """Return the step that `store_step` has kept under this digest, or None if the spool lacks it."""
    with suppress(FileNotFoundError, MalformedError):
        return StoredStep.from_bytes((find_spool(session) / f"{update}.json").read_bytes())
    return None


def sync_stored_step(session: JobSession, update: str, step: StoredStep) -> None:
    """Flush a stored step to the disk. Most steps are deleted after their round, so `store_step` does not."""
    spool = find_spool(session)
    for name in (f"{update}.json", *step.blobs):
        with suppress(FileNotFoundError), (spool / name).open("rb") as file:
            os.fsync(file.fileno())
    sync_directory(spool)


def clear_spool(session: JobSession, kept: Mapping[str, StoredStep]) -> None:
    """Empty the spool, except for the files of these steps. Each key is the digest of an update."""
    needed: set[str] = set()
    for update, step in kept.items():
        needed.update((f"{update}.json", step.weights_file, *step.blobs))
    for path in find_spool(session).glob("*"):
        if path.name not in needed:
            path.unlink()


def fetch_spooled(session: JobSession, digest: str, *, max_bytes: int) -> Blob | None:
    """Like `JobSession.fetch_blob`, but keep the blob on the disk for the rest of the round."""
    spool = find_spool(session)
    blob = read_blob(spool, digest)
    if blob is not None:
        return blob
    blob = session.fetch_blob(digest, max_bytes=max_bytes)
    if blob is not None:
        spool.mkdir(parents=True, exist_ok=True, mode=0o700)
        store_blob(spool, blob)
    return blob


def find_spool(session: JobSession) -> Path:
    """Return the *spool*, the folder with the blobs of the current round, and with the inputs of later replays."""
    return session.participant.directory / session.job_id / "updates"


class Inbox(StepSource):
    """The messages of a replica's step, with their blobs on the disk.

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

    def start_download(self, downloader: Executor) -> None:
        """Queue the download of the blobs that have arrived. Call this before each `wait_for_download`."""
        self._downloading = downloader.submit(self._download)

    def wait_for_download(self) -> bool:
        """Return whether the step can be accepted or refused now.

        Raises:
            CoordinatorUnavailableError: The coordinator does not answer.
        """
        return self._downloading.result()

    def _download(self) -> bool:
        in_feed = {expected: StepSource.find(self, expected) for expected in self.missing}
        posted = {expected: signed for expected, signed in in_feed.items() if signed}
        if posted:
            with ThreadPoolExecutor(_DOWNLOADS, "download") as pool:
                list(pool.map(self._take, posted, posted.values()))
        self.missing = [expected for expected in self.missing if expected not in self._arrived]
        if not self.missing or self.find_failure(self.missing[0].stage) is not None:
            return True
        # A step with an oversized blob is refused, but only once all earlier messages have arrived.
        arrived_without_gap = takewhile(self._arrived.__contains__, self._expected)
        return not self._oversized.isdisjoint(arrived_without_gap)

    def find(self, expected: ExpectedMessage) -> SignedPart | None:
        return self._arrived.get(expected)

    def fetch(self, digest: str, max_bytes: int) -> Blob | None:
        return fetch_spooled(self._session, digest, max_bytes=max_bytes)

    def read_update(self, stage: int) -> QuantizedGradient:
        """Return a stage's update, once the step is accepted. Raises CoordinatorUnavailableError."""
        model = self._stages[stage]
        digest = self._arrived[ExpectedMessage(stage, "update")].message.blob
        blob = self.fetch(digest, max_update_bytes(model, self._config))
        if blob is None:
            raise CoordinatorUnavailableError(f"the coordinator lacks the update {digest[:12]}")
        return decode_gradient(blob, model, self._config)

    def store(self, step: SignedStep, shards: list[str]) -> None:
        """Write the accepted step's messages into the spool, so that an audit can replay the step after a restart."""
        stored = StoredStep(
            plan=self.plan,
            checkpoint=self._snapshot.plan.checkpoint,
            messages=[(expected, signed.envelope) for expected, signed in self._arrived.items()],
            blobs=[signed.message.blob for signed in self._arrived.values()] + shards,
        )
        store_step(self._session, step.updates[0].signed.digest, stored)

    def _take(self, expected: ExpectedMessage, signed: SignedPart) -> None:
        max_bytes = max_update_bytes if expected.kind == "update" else max_output_bytes
        try:
            if self.fetch(signed.message.blob, max_bytes(self._stages[expected.stage], self._config)) is None:
                return
        except MalformedError:  # `StepCollector` meets the same error, and blames the stage.
            self._oversized.add(expected)
        self._arrived[expected] = signed
