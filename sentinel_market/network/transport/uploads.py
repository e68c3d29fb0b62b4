"""Upload a blob in parts. The coordinator says which bytes it lacks, so a client needs no state to resume."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.network.transport.api import (
    JOIN_WAIT_SECONDS,
    MAX_PART_BYTES,
    MIN_PART_BYTES,
    UploadState,
)
from sentinel_market.network.transport.http import ConnectionFailedError, Response
from sentinel_market.network.transport.transfer import Attempts, Progress
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.throttle import Throttle

_JOIN_BYTES_PER_SECOND: Final = 10e6
"""The coordinator joins and stores a blob's parts at least this fast."""
_JOIN_SLACK_SECONDS: Final = 300
"""The extra time for a coordinator that is busy, since all workers of a job finish at once."""
_POLL_SECONDS: Final = 1
_MAX_STATE_BYTES: Final = 256
_DAMAGED_BODY: Final = (400, 408, 422)
"""The statuses of a body that has arrived cut off, too slowly or changed."""


class PartSizer:
    """Chooses the size of a client's parts.

    Each part costs a round trip, and a cut loses one part. So a part has a sixteenth of the bytes that were sent since
    the last cut, within the protocol's bounds. That is fast on a good link, and repeats little on a bad one.
    """

    def __init__(self) -> None:
        self.uncut_bytes = 0

    @property
    def size(self) -> int:
        """The size of the next part, in bytes."""
        return min(max(self.uncut_bytes // 16, MIN_PART_BYTES), MAX_PART_BYTES)


@dataclass(kw_only=True)
class Upload:
    """One call of `CoordinatorClient.put_blob`. `request` sends a request to the coordinator at `url`."""

    job_id: str
    data: Blob
    digest: str
    is_evidence: bool
    url: str
    request: Callable[..., Response]
    pause: Callable[[], None] | None
    sizer: PartSizer
    throttle: Throttle
    progress: Progress
    attempts: Attempts
    _position: int = field(default=0, init=False)
    _delivered_bytes: int = field(default=0, init=False)

    def run(self) -> None:
        """Return once the coordinator has stored the blob."""
        while True:
            try:
                if len(self.data) <= self.sizer.size:
                    self._send(self._build_path("blobs"), self.data, start=0)
                else:
                    self._send_parts()
            except ConnectionFailedError:
                self.sizer.uncut_bytes = 0
                if not self.attempts.may_retry():
                    raise
            else:
                return

    def _send_parts(self) -> None:
        path = f"{self._build_path('uploads')}&size={len(self.data)}"
        state = self._complete(path)
        while not state.is_stored:
            if self._delivered_bytes > 2 * (len(self.data) + MIN_PART_BYTES):
                raise CoordinatorUnavailableError(f"the coordinator at {self.url} keeps losing the parts of an upload")
            part = self.data[state.start : min(state.stop, state.start + self.sizer.size)]
            part_path = f"{path}&start={state.start}&part_digest={digest_blob(part)}"
            state = self._parse_state(self._send(part_path, part, start=state.start))
            if not state.lacks_bytes:
                state = self._complete(path)

    def _complete(self, path: str) -> UploadState:
        """Ask the coordinator to join the parts. Wait until it has stored the blob, or names bytes that it lacks."""
        deadline = time.monotonic() + _JOIN_SLACK_SECONDS + len(self.data) / _JOIN_BYTES_PER_SECOND
        while time.monotonic() < deadline:
            state = self._parse_state(self._request("POST", path, wait=JOIN_WAIT_SECONDS))
            if state.is_stored or state.lacks_bytes:
                return state
            self.progress.show(len(self.data), len(self.data))
            time.sleep(_POLL_SECONDS)
        raise CoordinatorUnavailableError(f"the coordinator at {self.url} is still storing the blob {self.digest[:16]}")

    def _send(self, path: str, body: Blob, *, start: int) -> Response:
        self._position = start
        response = self._request("PUT", path, body=body, wait=len(body) / _JOIN_BYTES_PER_SECOND)
        self.sizer.uncut_bytes += len(body)
        self.attempts.gain(len(body))
        self._delivered_bytes += max(len(body), MIN_PART_BYTES)  # This also bounds the number of requests.
        return response

    def _request(self, method: str, path: str, *, body: Blob | None = None, wait: float) -> Response:
        response = self.request(
            method, path, body=body, max_bytes=_MAX_STATE_BYTES, wait=wait, pause=self._pace, allowed=_DAMAGED_BODY
        )
        if response.status in _DAMAGED_BODY:  # RequestRefusedError would make the caller abandon the blob.
            raise ConnectionFailedError(f"an upload to the coordinator at {self.url} was damaged: {response.reason}")
        return response

    def _pace(self, num_bytes: int) -> None:
        if self.pause is not None and self._position:
            self.pause()
        self.throttle.wait(num_bytes)
        self._position = min(self._position + num_bytes, len(self.data))
        self.progress.show(self._position, len(self.data))

    def _build_path(self, collection: str) -> str:
        return f"/jobs/{self.job_id}/{collection}/{self.digest}?evidence={str(self.is_evidence).lower()}"

    def _parse_state(self, response: Response) -> UploadState:
        try:
            return UploadState.from_bytes(response.body or b"")
        except MalformedError:
            raise CoordinatorUnavailableError(
                f"the coordinator at {self.url} sent an upload's state that is not valid"
            ) from None
