"""Lets the waits of episodes overlap. Each episode has its own thread, asyncio task and state of `random`."""

from __future__ import annotations

import asyncio
import os
import random
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import cache, partial
from queue import SimpleQueue
from types import BuiltinMethodType, MethodType
from typing import Any, Final

_GLOBAL_RANDOM: Final[random.Random] = vars(random)["_inst"]
_episode_random = ContextVar("episode_random", default=_GLOBAL_RANDOM)


def redirect_random(namespace: dict[str, Any]) -> None:
    """Make the functions of `random` in a module's globals draw from the running episode's generator, if any."""
    for name, value in list(namespace.items()):
        if type(value) in (MethodType, BuiltinMethodType) and value.__self__ is _GLOBAL_RANDOM:
            namespace[name] = partial(_call_random, value.__name__)


def _call_random(name: str, *args: Any, **kwargs: Any) -> Any:
    return getattr(_episode_random.get(), name)(*args, **kwargs)


class EpisodeExecutor:
    """Runs the code of one episode, always in the same thread and the same asyncio task.

    A SQLite connection works only in the thread that opened it, and an MCP client closes only in the task that did.

    Args:
        limit: Bounds how many episodes run code at once. With None, the code runs in the caller's thread.
    """

    def __init__(self, seed: int, limit: threading.Semaphore | None) -> None:
        self._limit = limit
        self._context = copy_context()
        self._context.run(_episode_random.set, random.Random(seed))
        self._functions: SimpleQueue[Any] = SimpleQueue()
        self._coroutines: asyncio.Queue[Any] = asyncio.Queue()
        self._task = self._context.run(asyncio.run_coroutine_threadsafe, self._serve_coroutines(), _event_loop())
        if limit:  # Unlike a ThreadPoolExecutor, a daemon thread lets the program exit while a tool hangs.
            threading.Thread(target=self._serve_functions, args=(limit,), name="episode", daemon=True).start()

    def submit(self, function: Callable[[], object]) -> Future[Any]:
        """Call a function after all earlier ones. In the caller's thread, an exception is raised at once."""
        future: Future[Any] = Future()
        if self._limit:
            self._functions.put((function, future))
        else:
            future.set_result(self._context.run(function))
        return future

    def run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Await a coroutine in the episode's task, and return the result."""
        future: Future[Any] = Future()
        _event_loop().call_soon_threadsafe(self._coroutines.put_nowait, (coroutine, future))
        wait([future, self._task], return_when=FIRST_COMPLETED)
        if not future.done():
            raise RuntimeError("an async client has cancelled the episode's task")
        return future.result()

    def shutdown(self) -> None:
        """End the thread and the task once they are idle."""
        self._functions.put(None)
        _event_loop().call_soon_threadsafe(self._coroutines.put_nowait, None)

    def _serve_functions(self, limit: threading.Semaphore) -> None:
        for function, future in iter(self._functions.get, None):
            with limit:
                try:
                    if future.set_running_or_notify_cancel():
                        future.set_result(self._context.run(function))
                except BaseException as error:  # noqa: BLE001 - The future passes the error on.
                    future.set_exception(error)

    async def _serve_coroutines(self) -> None:
        with suppress(asyncio.CancelledError):  # `wait` would not notice a cancelled task.
            while request := await self._coroutines.get():
                coroutine, future = request
                try:
                    future.set_result(await coroutine)
                except BaseException as error:  # noqa: BLE001 - The future passes the error on.
                    future.set_exception(error)


def run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in the shared event loop, and wait for its result."""
    return asyncio.run_coroutine_threadsafe(coroutine, _event_loop()).result()


@cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop that runs async rewards and tools, in a background thread.

    All calls share it, because an async HTTP client is tied to one loop. It needs its own thread, because a notebook
    already runs a loop in the main thread.
    """
    loop = asyncio.new_event_loop()

    def serve() -> None:
        while True:
            with suppress(SystemExit):  # Keep the loop alive. The caller gets the SystemExit from its future.
                loop.run_forever()

    threading.Thread(target=serve, name="rewards", daemon=True).start()
    return loop


os.register_at_fork(after_in_child=_event_loop.cache_clear)  # The thread does not survive a fork.
