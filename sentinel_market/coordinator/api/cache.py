"""Cache the *views* (JSON responses) of the web page, within a time budget for building them.

Anybody can ask for a view, and building one reads the chain and the database. The time budget keeps visitors from
slowing down the jobs. `page/routes.py` has one cache for each kind of view.

The limit is on time, and not on requests: anybody can invent addresses and job numbers, each of which costs reads of
the chain, and a limit for each IP address would not bound their sum.
"""

import asyncio
import math
import time
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from cachetools import LRUCache
from fastapi import HTTPException, Response
from fastapi.responses import PlainTextResponse
from pydantic_core import to_json

from sentinel_market.utils.errors import ChainUnavailableError

TIME_SHARE: Final = 0.1
BURST_SECONDS: Final = 10.0
_MAX_ENTRIES: Final = 128
_MAX_STALE_SECONDS: Final = 60


class _CachedResponse(NamedTuple):
    response: Response
    built_at: float


class ViewCache:
    """An LRU cache of the responses for one kind of view. It belongs to one event loop.

    One thread builds the views. It has a budget of BURST_SECONDS, which refills by TIME_SHARE seconds each second.

    Args:
        max_age: The time to live of a response, in seconds.
    """

    def __init__(self, max_age: float) -> None:
        self._max_age = max_age
        self._responses: LRUCache[Hashable, _CachedResponse] = LRUCache(_MAX_ENTRIES)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="page")
        self._build_lock = asyncio.Lock()
        # The budget is a token bucket. It is stored as the monotonic time at which it will be full again.
        self._budget_full_at = -math.inf

    async def get_response(self, key: Hashable, build: Callable[[], object]) -> Response:
        """Return a view as JSON. `build` may block, and may raise HTTPException or ChainUnavailableError."""
        cached = self._find_usable(key)
        if cached is None:
            async with self._build_lock:
                cached = self._find_usable(key) or await self._build_and_store(key, build)
        return cached.response

    @property
    def _used_budget_seconds(self) -> float:
        return max(0, self._budget_full_at - time.monotonic()) * TIME_SHARE

    def _find_usable(self, key: Hashable) -> _CachedResponse | None:
        """Return a fresh cached response. Once half of the budget is used, a stale one is accepted too."""
        max_age = _MAX_STALE_SECONDS if self._used_budget_seconds > BURST_SECONDS / 2 else self._max_age
        cached = self._responses.get(key)
        if cached is None or time.monotonic() - cached.built_at > max_age:
            return None
        return cached

    async def _build_and_store(self, key: Hashable, build: Callable[[], object]) -> _CachedResponse:
        if self._used_budget_seconds > BURST_SECONDS:
            raise HTTPException(429, "too many people are asking for views like this one", {"Retry-After": "5"})
        started_at = time.monotonic()
        try:
            response = await asyncio.get_running_loop().run_in_executor(self._thread, _build_response, build)
        finally:
            build_seconds = time.monotonic() - started_at
            self._budget_full_at = max(started_at, self._budget_full_at) + build_seconds / TIME_SHARE
        cached = _CachedResponse(response, built_at=time.monotonic())
        self._responses[key] = cached
        return cached


def _build_response(build: Callable[[], object]) -> Response:
    try:
        return Response(to_json(build()), media_type="application/json")
    except HTTPException as error:
        return PlainTextResponse(error.detail, error.status_code)
    except ChainUnavailableError:  # The error may name the RPC endpoint, whose URL can hold a secret.
        return PlainTextResponse("the coordinator cannot read the chain", 503)
