"""The queue through which a participant uploads the blobs and messages of one job to the coordinator.

Uploads leave in order. While the coordinator refuses the next upload, the verifier's messages overtake that upload, so
that no refusal can hold up the workers' pay.

A coordinator that loses its storage starts a new feed with a new id. Each upload remembers the id of the feed that
received the upload, so all uploads are sent again after a loss.
"""

import itertools
import logging
import threading
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from sentinel_market.protocol.messages import Envelope
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError
from sentinel_market.utils.files import is_file
from sentinel_market.utils.mapped import Blob, read_mapped, write_or_link

log = logging.getLogger(__name__)

SEND_ONCE: Final = "once"
"""An upload with this label is forgotten once sent, so the sender must repeat the upload after a lost feed."""
# If a blob exceeds this size or has no message, the outbox first asks whether the coordinator already has it.
_LARGE_BLOB_BYTES: Final = 32 << 20
# An upload is not retried after these HTTP statuses: Bad Request, Gone and Unprocessable Content.
_PERMANENT_REFUSALS: Final = (400, 410, 422)
# These can last for ever, and concern only one upload: Payment Required, Conflict and Content Too Large.
_LASTING_REFUSALS: Final = (402, 409, 413)
# A transfer yields for at most this long before each chunk, so that it keeps the coordinator's minimum speed.
_MAX_YIELD_SECONDS: Final = 4.0


def read_blob(directory: Path, digest: str) -> Blob | None:
    """Return a blob from an outbox's directory, or None. A damaged blob is deleted, to make way for a new copy."""
    try:
        data = read_mapped(directory / digest)
    except FileNotFoundError:
        return None
    if digest_blob(data) != digest:
        (directory / digest).unlink(missing_ok=True)
        return None
    return data


def store_blob(directory: Path, blob: Blob) -> str:
    """Write a blob without fsync, and return its digest. `read_blob` detects a file that a power cut has damaged."""
    digest = digest_blob(blob)
    if read_blob(directory, digest) is None:
        partial = directory / f"{digest}.{threading.get_ident()}.part"
        try:
            write_or_link(partial, blob)
            partial.replace(directory / digest)
        finally:
            partial.unlink(missing_ok=True)  # Free the space, because the disk may be full.
    return digest


@dataclass(kw_only=True)
class _Upload:
    blobs: tuple[str, ...]
    envelope: Envelope | None
    job_file: bytes | None
    label: object
    may_overtake: bool
    evidence: Collection[str]
    is_active: bool = False
    refusal: str | None = None
    refusal_number: int = 0
    """The sequence number of the upload's newest lasting refusal, or 0. The lowest number is tried first."""
    sent_to: str | None
    """The id of the feed that has received this upload, or None before the upload is sent."""


class Outbox:
    """The blobs (on disk) and messages (in memory) that a participant has published. The outbox is thread-safe.

    An upload is kept after sending, until the caller passes the upload's label to `release`. The blobs stay on disk
    when the process ends. So a restarted program finds the data, even if the coordinator has lost the data.
    """

    def __init__(self, coordinator: CoordinatorClient, job_id: str, directory: Path) -> None:
        self._coordinator = coordinator
        self._job_id = job_id
        self._directory = directory
        self._lock = threading.Condition()
        self._uploads: list[_Upload] = []
        self._refusal_numbers = itertools.count(1)
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)

    @property
    def refusal(self) -> str | None:
        """The coordinator's error if an upload finds no room, or None."""
        with self._lock:
            return next((upload.refusal for upload in self._uploads if upload.refusal), None)

    def add(
        self,
        label: object,
        *,
        blobs: Iterable[Blob] = (),
        envelope: Envelope | None = None,
        job_file: bytes | None = None,
        sent_to: str | None = None,
        may_overtake: bool = False,
        evidence: Collection[str] = (),
    ) -> None:
        """Queue one upload. The blobs are sent first, then the job file, and then the message.

        Args:
            label: Any hashable value. Pass the label to `release` when the upload is no longer needed.
            blobs: The contents of the blobs.
            envelope: A signed message.
            job_file: The contents of the job file.
            sent_to: The id of a feed that already has this upload. The upload is then sent only if that feed is lost.
            may_overtake: Whether this upload is sent while the coordinator refuses an earlier upload.
            evidence: The digests of those blobs that are the tensors of evidence. These blobs have a separate quota.
                If that quota is used up, the message is sent without these blobs.
        """
        digests = tuple(store_blob(self._directory, blob) for blob in blobs)
        if job_file is not None:
            store_blob(self._directory, job_file)
        with self._lock:
            self._uploads.append(
                _Upload(
                    blobs=digests,
                    envelope=envelope,
                    job_file=job_file,
                    label=label,
                    may_overtake=may_overtake,
                    evidence=evidence,
                    sent_to=sent_to,
                )
            )
            self._lock.notify_all()

    def labels(self) -> set[object]:
        """Return the labels of all uploads that are kept."""
        with self._lock:
            return {upload.label for upload in self._uploads}

    def list_envelopes(self, label: object) -> list[Envelope]:
        """Return the messages that are kept with this label, whether or not they have been sent."""
        with self._lock:
            return [upload.envelope for upload in self._uploads if upload.label == label and upload.envelope]

    def release(self, labels: Collection[object]) -> None:
        """Drop the uploads with these labels, sent or not, and delete the files that no other upload needs."""
        with self._lock:
            self._uploads = [upload for upload in self._uploads if upload.label not in labels]
            needed = {digest for upload in self._uploads for digest in upload.blobs}
            needed |= {digest_blob(upload.job_file) for upload in self._uploads if upload.job_file}
        for path in self._directory.iterdir():
            if path.name not in needed and is_file(path):
                path.unlink()

    def is_empty(self, feed_id: str | None, *, wait: float = 0.0) -> bool:
        """Return whether this feed has received all uploads. If not, wait up to `wait` seconds for that."""
        with self._lock:
            return self._lock.wait_for(lambda: all(upload.sent_to == feed_id for upload in self._uploads), wait)

    def is_sent(self, label: object) -> bool:
        """Return whether no upload with this label still waits to be sent."""
        with self._lock:
            return all(upload.sent_to is not None for upload in self._uploads if upload.label == label)

    def upload_next(self, feed_id: str | None, *, wait: float = 0.0) -> None:
        """Send the next upload that this feed lacks, if one is due within `wait` seconds. Only one thread calls this.

        Raises:
            CoordinatorUnavailableError: The upload has failed, and should be tried again.
        """
        with self._lock:
            upload = self._lock.wait_for(lambda: self._find_due(feed_id), wait)
            if upload is None:
                return
            upload.is_active = True
        try:
            self._send(upload)
            upload.sent_to = feed_id
        finally:
            with self._lock:
                upload.is_active = False
                if upload.label == SEND_ONCE and upload.sent_to:
                    self._uploads.remove(upload)
                self._lock.notify_all()

    def yield_uplink(self) -> None:
        """Wait up to a few seconds while an upload is running. A less urgent transfer calls this between its chunks."""
        with self._lock:
            self._lock.wait_for(lambda: not any(upload.is_active for upload in self._uploads), _MAX_YIELD_SECONDS)

    def _find_due(self, feed_id: str | None) -> _Upload | None:
        """Return the next upload to start. Uploads go in order, until one is refused."""
        unsent = [upload for upload in self._uploads if upload.sent_to != feed_id]
        if unsent and unsent[0].refusal_number:
            overtaking = [upload for upload in unsent[1:] if upload.may_overtake]
            return min([unsent[0], *overtaking], key=lambda upload: upload.refusal_number)
        return next(iter(unsent), None)

    def _send(self, upload: _Upload, *, skip_stored: bool = True) -> None:
        try:
            for digest in upload.blobs:
                self._upload_blob(digest, upload, skip_stored=skip_stored)
            if upload.job_file is not None:
                self._coordinator.put_job_file(self._job_id, upload.job_file)
            if upload.envelope is not None:
                self._coordinator.post_message(self._job_id, upload.envelope)
        except RequestRefusedError as error:
            if error.status == HTTPStatus.CONFLICT and skip_stored:
                # Another key has uploaded the same bytes, and a worker may name only what it has uploaded itself.
                self._send(upload, skip_stored=False)
                return
            if error.lacks_room:
                upload.refusal = str(error)
            # A coordinator whose disk is nearly full refuses blobs, and still takes messages.
            if error.status in _LASTING_REFUSALS or (error.lacks_room and upload.blobs):
                upload.refusal_number = next(self._refusal_numbers)
            if error.status not in _PERMANENT_REFUSALS:
                raise
            log.error("Upload abandoned: %s", error)
        upload.refusal = None
        upload.refusal_number = 0

    def _upload_blob(self, digest: str, upload: _Upload, *, skip_stored: bool) -> None:
        try:
            is_large = (self._directory / digest).stat().st_size > _LARGE_BLOB_BYTES
        except FileNotFoundError:
            return  # It was released a moment ago.
        is_worth_asking = upload.envelope is None or is_large
        if skip_stored and is_worth_asking and self._coordinator.has_blob(self._job_id, digest):
            return
        data = read_blob(self._directory, digest)
        if data is None:
            raise CoordinatorUnavailableError(
                f"the blob {digest[:16]} in {self._directory} cannot be uploaded: it is damaged"
            )
        if digest not in upload.evidence:
            self._coordinator.put_blob(self._job_id, data)
            return
        try:
            self._coordinator.put_blob(self._job_id, data, is_evidence=True)
        except RequestRefusedError as error:
            if error.status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                raise
            # Cheats decide how much evidence there is, so waiting for room would let them stop the job.
            log.error("Evidence abandoned, so no judge can replay its step: %s", error)
