"""The ASGI middleware that applies per-IP limits to every request, and records its metrics.

Each request costs 1 against the rate limit of its address. After the response, its traffic and any 4xx status are
charged as well, unless the sender was authorized as a party of a job. `gateway.py` holds the rate limiters.
"""

import asyncio
import time
from collections import Counter
from contextlib import suppress
from typing import Final

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sentinel_market.coordinator.gateway.addresses import ClientAddress, classify_peer, resolve_forwarded_for
from sentinel_market.coordinator.gateway.connections import WRITE_BYTES
from sentinel_market.coordinator.gateway.gateway import Gateway, RequestContext
from sentinel_market.network.transport.api import KEEP_ALIVE_SECONDS, MIN_BYTES_PER_SECOND

# A response with a 4xx status counts as this many further requests.
_REFUSAL_COST: Final = 10
# This many bytes in the bodies count as one further request.
_BYTES_PER_COST: Final = 16 * 1024
_REFUSAL_DELAY_SECONDS: Final = 1.0
"""A client above its limit waits this long for the refusal. So it cannot keep the server busy with refusals."""


class _SlowReaderError(Exception):
    """The client reads a response below the minimum speed."""


class GatewayMiddleware:
    """Rejects requests above an IP address's limits with 429, and records metrics for the others."""

    def __init__(self, app: ASGIApp, gateway: Gateway) -> None:
        self._app = app
        self._gateway = gateway
        self._settings = gateway.settings
        self._active_requests: Counter[str] = Counter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        client = self._identify_client(scope)
        context = RequestContext(client)
        scope["context"] = context

        async def counting_receive() -> Message:
            message = await receive()
            context.received_bytes += len(message.get("body", b""))
            return message

        async def counting_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                context.status = message["status"]
                if _has_unread_body(scope, context.received_bytes):
                    # Close the connection. Otherwise uvicorn would read and drop the rest of the body, without limit.
                    message = {**message, "headers": [*message["headers"], (b"connection", b"close")]}
            if scope["method"] != "HEAD":
                context.sent_bytes += len(message.get("body", b""))
            await _send_in_chunks(send, message)

        exceeded_limit = self._check_limits(client)
        if exceeded_limit:
            self._gateway.metrics.refusals.labels(exceeded_limit).inc()
            await asyncio.sleep(_REFUSAL_DELAY_SECONDS)
            text = "too many requests come from your address; try again in some seconds"
            await PlainTextResponse(text, 429, {"Retry-After": "5"})(scope, receive, counting_send)
            return
        started_at = time.monotonic()
        self._active_requests[client.ip] += 1
        try:
            with suppress(_SlowReaderError):  # uvicorn closes the connection of an unfinished response.
                await self._app(scope, counting_receive, counting_send)
        finally:
            self._active_requests[client.ip] -= 1
            if not self._active_requests[client.ip]:
                del self._active_requests[client.ip]
            self._record_request(scope, context, time.monotonic() - started_at)

    def _identify_client(self, scope: Scope) -> ClientAddress:
        peer = classify_peer(scope["client"][0] if scope["client"] else "", self._settings)
        if not peer.is_proxy:
            return peer
        header = ",".join(Headers(scope=scope).getlist("x-forwarded-for"))
        return resolve_forwarded_for(peer, header, self._settings)

    def _check_limits(self, client: ClientAddress) -> str | None:
        """Count a new request. Return the name of the limit that it exceeds, or None."""
        if client.is_exempt:
            return None
        now = time.monotonic()
        scale = self._gateway.shares.get_scale(client.ip, now=now)
        # A request goes on when its client hangs up, so the limit on connections does not bound the requests.
        if self._active_requests[client.ip] >= scale * self._settings.max_address_connections:
            return "address_requests"
        retry_seconds = self._gateway.address_limiter.acquire(client.ip, 1 / scale, now=now)
        if retry_seconds > 0:
            return "address_rate"
        return None

    def _record_request(self, scope: Scope, context: RequestContext, seconds: float) -> None:
        if not context.is_party:
            refusal_cost = _REFUSAL_COST if 400 <= context.status < 500 else 0
            traffic_cost = (context.received_bytes + context.sent_bytes) / _BYTES_PER_COST
            self._gateway.charge_address(context, refusal_cost + traffic_cost)
        if context.is_secret:
            return
        self._gateway.metrics.count_request(
            scope["method"],
            scope["route"].path if "route" in scope else "other",
            status=context.status,
            seconds=seconds,
            received_bytes=context.received_bytes,
            sent_bytes=context.sent_bytes,
        )


async def _send_in_chunks(send: Send, message: Message) -> None:
    """Send a large body in chunks, because each `send` is copied whole into the connection's buffers."""
    body = message.get("body", b"")
    if len(body) <= WRITE_BYTES:
        await send(message)
        return
    started_at = time.monotonic()
    for start in range(0, len(body), WRITE_BYTES):
        await asyncio.sleep(0)  # This lets uvicorn learn that the client has hung up.
        if time.monotonic() - started_at > KEEP_ALIVE_SECONDS + start / MIN_BYTES_PER_SECOND:
            raise _SlowReaderError
        has_more = start + WRITE_BYTES < len(body) or message.get("more_body", False)
        await send({**message, "body": body[start : start + WRITE_BYTES], "more_body": has_more})


def _has_unread_body(scope: Scope, received_bytes: int) -> bool:
    headers = dict(scope["headers"])
    return b"transfer-encoding" in headers or int(headers.get(b"content-length", 0)) > received_bytes
