"""The HTTP routes of a job's file, blobs and feed. A caller is checked before any byte of its body is read."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator
from typing import Final

from fastapi import HTTPException, Request, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from sentinel_market.config.job import MAX_JOB_FILE_BYTES
from sentinel_market.coordinator.limits import max_message_bytes
from sentinel_market.coordinator.service import Access, Coordinator
from sentinel_market.errors import MalformedError
from sentinel_market.transport.api import MAX_WAIT_SECONDS, MIN_BYTES_PER_SECOND, open_token

_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_READ_BYTES: Final = 1 << 20


async def get_job_file(request: Request) -> Response:
    """Return a job's file to anybody."""
    file = await asyncio.to_thread(_coordinator(request).database.get_job_file, _digest(request, "job"))
    if file is None:
        raise HTTPException(404, "nobody has uploaded the file of this job")
    return Response(file, media_type="application/json")


async def put_job_file(request: Request) -> Response:
    """Take a job's file from any of its parties."""
    coordinator, access = await _authorize(request)
    with coordinator.count_request(access):
        await coordinator.put_job_file(access, await _read_body(request, MAX_JOB_FILE_BYTES))
    return Response(status_code=204)


async def get_blob(request: Request) -> Response:
    """Return a blob, or for HEAD only whether it is there."""
    coordinator, access = await _authorize(request)
    digest = _digest(request, "digest")
    size = coordinator.blobs.size(access.job.id, digest)
    if size is None:
        raise HTTPException(404, f"the job has no blob {digest}")
    return _BlobResponse(coordinator, access, digest, size=size)


async def put_blob(request: Request) -> Response:
    """Take a blob."""
    coordinator, access = await _authorize(request)
    with coordinator.count_request(access):
        await coordinator.put_blob(access, _digest(request, "digest"), _stream(request), size=_body_size(request))
    return Response(status_code=204)


async def read_feed(request: Request) -> Response:
    """Return the messages after the position `after`, and wait up to `wait` seconds for the first."""
    coordinator, access = await _authorize(request)
    after, wait = request.query_params.get("after", "0"), request.query_params.get("wait", "0")
    if not re.fullmatch(r"[0-9]{1,16}", after) or not re.fullmatch(r"[0-9]{1,6}(\.[0-9]{1,6})?", wait):
        raise HTTPException(422, "`after` must be a position in the feed, and `wait` a number of seconds")
    with coordinator.count_request(access):
        page = await coordinator.read_feed(access, after=int(after), wait=min(float(wait), MAX_WAIT_SECONDS))
    return Response(page.to_bytes(), media_type="application/json")


async def post_message(request: Request) -> Response:
    """Take a signed message."""
    coordinator, access = await _authorize(request)
    with coordinator.count_request(access):
        body = await _read_body(request, 2 * max_message_bytes("vote", access.job.terms) + 256)
        await coordinator.post_message(access, body)
    return Response(status_code=204)


# These are plain routes, because FastAPI's handling of parameters would cost more than all else that they do.
ROUTES: Final = (
    Route("/jobs/{job}/feed", read_feed, methods=["GET"]),
    Route("/jobs/{job}/feed", post_message, methods=["POST"]),
    Route("/jobs/{job}/blobs/{digest}", get_blob, methods=["GET", "HEAD"]),
    Route("/jobs/{job}/blobs/{digest}", put_blob, methods=["PUT"]),
    Route("/jobs/{job}/file", get_job_file, methods=["GET"]),
    Route("/jobs/{job}/file", put_job_file, methods=["PUT"]),
)


class _BlobResponse(Response):
    """A blob that is read from the disk as fast as the client takes it. A client that is too slow is cut off."""

    def __init__(self, coordinator: Coordinator, access: Access, digest: str, *, size: int) -> None:
        super().__init__(media_type="application/octet-stream", headers={"Content-Length": str(size)})
        self._coordinator = coordinator
        self._access = access
        self._digest = digest
        self._size = size

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] == "HEAD":
            await super().__call__(scope, receive, send)
            return
        with self._coordinator.count_request(self._access):
            file = self._coordinator.blobs.open(self._access.job.id, self._digest)
            if file is None:
                raise HTTPException(404, f"the job has no blob {self._digest}")
            deadline = _Deadline(self._coordinator.settings.idle_seconds)
            disconnected = asyncio.create_task(_wait_for_disconnect(receive))
            with file, contextlib.suppress(TimeoutError), contextlib.ExitStack() as cleanup:
                cleanup.callback(disconnected.cancel)
                await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
                more = True
                while more and not disconnected.done():
                    chunk = await asyncio.to_thread(file.read, _READ_BYTES)
                    more = bool(chunk) and file.tell() < self._size
                    async with deadline.timeout():
                        await send({"type": "http.response.body", "body": chunk, "more_body": more})
                    deadline.extend(len(chunk))


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


class _Deadline:
    """A transfer must not be silent for long, and on average must keep the least speed."""

    def __init__(self, idle_seconds: float) -> None:
        self._idle_seconds = idle_seconds
        self._ends_at = time.monotonic() + idle_seconds

    def extend(self, num_bytes: int) -> None:
        self._ends_at += num_bytes / MIN_BYTES_PER_SECOND

    def timeout(self) -> asyncio.Timeout:
        return asyncio.timeout(min(self._idle_seconds, self._ends_at - time.monotonic()))


def _coordinator(request: Request) -> Coordinator:
    coordinator: Coordinator = request.app.state.coordinator
    return coordinator


async def _authorize(request: Request) -> tuple[Coordinator, Access]:
    coordinator = _coordinator(request)
    token = request.headers.get("authorization", "").removeprefix("Bearer ")
    try:
        caller = open_token(token, coordinator.chain.domain, now=time.time())
    except MalformedError as error:
        raise HTTPException(401, str(error), headers={"WWW-Authenticate": "Bearer"}) from None
    return coordinator, await coordinator.authorize(_digest(request, "job"), caller)


def _digest(request: Request, name: str) -> str:
    value: str = request.path_params[name]
    if not _DIGEST.fullmatch(value):
        raise HTTPException(422, f"the {name} must be 64 lower-case hex digits")
    return value


def _body_size(request: Request) -> int:
    """Return the size that a request declares. The HTTP server lets no byte more through."""
    declared = request.headers.get("content-length", "")
    if "transfer-encoding" in request.headers or not re.fullmatch(r"[0-9]{1,20}", declared):
        raise HTTPException(411, "the request must state the size of its body in Content-Length")
    return int(declared)


async def _stream(request: Request) -> AsyncIterator[bytes]:
    deadline = _Deadline(_coordinator(request).settings.idle_seconds)
    more = True
    while more:
        try:
            async with deadline.timeout():
                event = await request.receive()
        except TimeoutError:
            raise HTTPException(408, "the body comes too slowly", headers={"Connection": "close"}) from None
        if event["type"] == "http.disconnect":
            raise HTTPException(400, "the body was cut off")
        more = event["more_body"]
        deadline.extend(len(event["body"]))
        yield event["body"]


async def _read_body(request: Request, max_bytes: int) -> bytes:
    if (size := _body_size(request)) > max_bytes:
        raise HTTPException(413, f"the body has {size:,} bytes, and the limit is {max_bytes:,}")
    return b"".join([chunk async for chunk in _stream(request)])
