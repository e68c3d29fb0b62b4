"""Download a blob or a range of it, from the coordinator or its store, and resume with HTTP ranges after a cut."""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache

from sentinel_market.network.transport.http import NETWORK_ERRORS, ConnectionFailedError, HttpClient, Response
from sentinel_market.network.transport.partial import PartialDownload
from sentinel_market.network.transport.transfer import Attempts, Progress
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.throttle import Throttle

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Wanted:
    """The bytes to download.

    Attributes:
        blob: The digest of the blob.
        start: The first byte of a range, or None for the whole blob.
        max_bytes: The size of the range, or the size limit of the whole blob.
        digest: The digest of the wanted bytes, or None to leave them unchecked.
    """

    job_id: str
    blob: str
    start: int | None = None
    max_bytes: int
    digest: str | None


@dataclass(kw_only=True)
class Download:
    """One call of `CoordinatorClient.get_blob` or `get_range`.

    Attributes:
        request: Sends a request to the coordinator at `url`.
        store: The network's store, or None if there is none or it has failed.
    """

    wanted: Wanted
    partial: PartialDownload
    url: str
    request: Callable[..., Response]
    store: HttpClient | None
    throttle: Throttle
    progress: Progress
    attempts: Attempts
    _was_redirected: bool = field(default=False, init=False)
    _is_whole_request: bool = field(default=True, init=False)

    def run(self) -> Blob | None:
        """Return the checked bytes, or None if the blob is absent."""
        wanted = self.wanted
        if self.partial.size > wanted.max_bytes:
            self.partial.discard()
        while True:
            is_resumed = self.partial.size > 0
            self._was_redirected = False
            response = self._fetch_rest()
            if response.status == 404:
                self.partial.discard()
                return None
            if response.blob is not None:
                blob = self.partial.read()
                if wanted.digest in (None, digest_blob(blob)):
                    self.partial.finish(blob)
                    return blob
                del blob  # This frees its disk space for the next attempt.
            self.partial.discard()
            # A caller may blame the blob's author, so this machine's disk and the store are ruled out first.
            if is_resumed:
                log.warning("The resumed download of the blob %s is damaged. Fetching it again.", wanted.blob[:16])
            elif self._was_redirected:
                self._give_up_store()
            elif response.blob is None and self._is_whole_request:
                raise MalformedError(f"the blob {wanted.blob[:16]} is larger than {wanted.max_bytes:,} bytes")
            else:
                raise CoordinatorUnavailableError(
                    f"the coordinator at {self.url} sent wrong bytes for the blob {wanted.blob[:16]}"
                )

    def _fetch_rest(self) -> Response:
        """Ask for the missing bytes until a response is complete."""
        while True:
            try:
                response = self._attempt()
            except ConnectionFailedError:
                if not self.attempts.may_retry():
                    raise
                continue
            if response is not None:
                return response
            if not self.attempts.may_retry():
                self._give_up_store()

    def _attempt(self) -> Response | None:
        """Return None if the store fails. Each attempt gets a new presigned URL, so their expiry does no harm."""
        wanted = self.wanted
        max_bytes = wanted.max_bytes - self.partial.size
        headers = {}
        if wanted.start is not None:
            if not max_bytes:
                return Response(206, b"")
            headers["Range"] = f"bytes={wanted.start + self.partial.size}-{wanted.start + wanted.max_bytes - 1}"
        elif self.partial.size:
            headers["Range"] = f"bytes={self.partial.size}-"
        self._is_whole_request = not headers
        complete = (206, 416) if headers else (200,)  # 416 says that the blob has no further bytes.

        path = f"/jobs/{wanted.job_id}/blobs/{wanted.blob}"
        allowed: tuple[int, ...] = (*complete, 404)
        if self.store is not None:
            path += "?redirect=true"
            allowed += (307,)
        response = self.request("GET", path, headers=headers, max_bytes=max_bytes, sink=self._take, allowed=allowed)
        if self.store is None or response.status != 307:
            return response

        self._was_redirected = True
        if response.location.startswith(f"{self.store.url}/"):
            path = response.location.removeprefix(self.store.url)
            with suppress(*NETWORK_ERRORS):  # The error's text is not logged, because it may quote the presigned URL.
                response = self.store.send("GET", path, headers=headers, max_bytes=max_bytes, sink=self._take)
        return response if response.status in complete else None

    def _take(self, chunk: bytes, remaining_bytes: int) -> None:
        self.partial.append(chunk)
        self.attempts.gain(len(chunk))
        self.throttle.wait(len(chunk))
        self.progress.show(self.partial.size, self.partial.size + remaining_bytes)

    def _give_up_store(self) -> None:
        if self.store is not None:
            _warn_of_store(self.store.url)
        self.store = None
        self.attempts.reset()


@lru_cache(maxsize=1)
def _warn_of_store(url: str) -> None:
    """Log a failure of the store once for all clients of this process."""
    log.warning(
        "A download from the network's store at %s has failed. The coordinator sends such blobs itself, which is "
        "slower. Check that this machine reaches the store, and that its join line is the current one.",
        url,
    )
