"""Decides where the code of an episode runs. Each episode has its own asyncio task and state of `random`.

| `max_concurrency`                  | plain functions run in | coroutines of several episodes |
|------------------------------------|------------------------|--------------------------------|
| 1                                  | the calling thread     | take turns                     |
| the default for async code         | the calling thread     | overlap                        |
| more than 1, as the user has asked | their episode's thread | overlap                        |
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import cache, partial
from queue import Empty, SimpleQueue
from time import monotonic, thread_time
from types import BuiltinMethodType, MethodType
from typing import Any, Final

logger = logging.getLogger(__name__)

_NOTABLE_WAIT_SECONDS: Final = 5.0
_LOOP_LOCK: Final = threading.Lock()
_GLOBAL_RANDOM: Final[random.Random] = vars(random)["_inst"]  # The generator behind `random.choice` and the like.
_episode_random = ContextVar("episode_random", default=_GLOBAL_RANDOM)


def redirect_random(namespace: dict[str, Any]) -> None:
    """Make the functions of `random` in a module's globals draw from the running episode's generator, if any."""
    for name, value in list(namespace.items()):
        if type(value) in (MethodType, BuiltinMethodType) and value.__self__ is _GLOBAL_RANDOM:
            namespace[name] = partial(_call_random, value.__name__)


def _call_random(name: str, *args: Any, **kwargs: Any) -> Any:
    return getattr(_episode_random.get(), name)(*args, **kwargs)


@dataclass(frozen=True)
class Concurrency:
    """How many episodes of a batch may run code at once, and whether non-async functions run in parallel threads."""

    limit: int = 1
    uses_threads: bool = False


class WaitMeter:
    """Warns once if a run spends most of its time waiting for episodes that could run concurrently."""

    def __init__(self) -> None:
        self._first_start: float | None = None
        self._waited_seconds = 0.0
        self._is_measuring = False
        self._has_warned = False

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Count the time of a block in which this thread does not compute. A nested block counts only once."""
        if self._is_measuring or self._has_warned:
            yield
            return
        start = monotonic()
        cpu_start = thread_time()
        if self._first_start is None:
            self._first_start = start
        self._is_measuring = True
        try:
            yield
        finally:
            self._is_measuring = False
        end = monotonic()
        cpu_seconds = thread_time() - cpu_start
        self._waited_seconds += end - start - cpu_seconds
        total_seconds = end - self._first_start
        if self._waited_seconds > max(_NOTABLE_WAIT_SECONDS, total_seconds / 2):
            self._has_warned = True
            logger.warning(
                "Waiting for the environment and its tools has taken %.0f of the last %.0f s. If that code is "
                "thread-safe, set `max_concurrency` on the class or the tool to the number of episodes that may "
                "wait at once.",
                self._waited_seconds,
                total_seconds,
            )


class BatchScheduler:
    """Limits the running episodes of a batch, and lets them call functions in the thread that waits for them."""

    def __init__(self, concurrency: Concurrency, meter: WaitMeter) -> None:
        self.concurrency = concurrency
        self.meter = meter
        self.slots = threading.Semaphore(concurrency.limit)
        self._calls: SimpleQueue[tuple[Callable[[], object], Future[Any]] | None] = SimpleQueue()

    def call_in_waiting_thread(self, function: Callable[[], object]) -> Any:
        """Let `wait` call a function, and return its result."""
        future: Future[Any] = Future()
        self._calls.put((function, future))
        return future.result()

    def wait(self, future: Future[Any], deadline: float | None = None) -> None:
        """Serve the episodes' calls until a future is done, or until a time of `monotonic`."""
        if not future.done():
            future.add_done_callback(lambda _: self._calls.put(None))  # None only wakes the loop.
        while not future.done():
            timeout = None if deadline is None else max(0, deadline - monotonic())
            try:
                call = self._calls.get(timeout=timeout)
            except Empty:
                return
            if call is not None:
                self._serve(*call)

    def _serve(self, function: Callable[[], object], future: Future[Any]) -> None:
        try:
            with self.meter.measure():
                result = function()
        except BaseException as error:
            future.set_exception(error)
            if isinstance(error, KeyboardInterrupt):
                raise
        else:
            future.set_result(result)


class EpisodeExecutor:
    """Runs the code of one episode, always in the same thread and the same asyncio task.

    A SQLite connection works only in the thread that opened it, and an MCP client closes only in the task that did.
    """

    def __init__(self, seed: int, scheduler: BatchScheduler) -> None:
        self._scheduler = scheduler
        self._context = copy_context()
        self._context.run(_episode_random.set, random.Random(seed))
        self._actions: SimpleQueue[Any] = SimpleQueue()
        self._coroutines: asyncio.Queue[Any] = asyncio.Queue()
        self._task: Future[None] | None = None
        self._has_thread = scheduler.concurrency.limit > 1
        if self._has_thread:  # Unlike a ThreadPoolExecutor, a daemon thread lets the program exit while a tool hangs.
            threading.Thread(target=self._serve_actions, name="episode", daemon=True).start()

    def submit(self, action: Callable[[], object]) -> Future[Any]:
        """Start an action, such as answering a turn, after all earlier ones. Without a thread, it runs inline."""
        future: Future[Any] = Future()
        if self._has_thread:
            self._actions.put((action, future))
        else:
            future.set_result(action())
        return future

    def run_function(self, function: Callable[[], object]) -> Any:
        """Call a plain function of the user from within an action, and return the result."""
        if self._has_thread and not self._scheduler.concurrency.uses_threads:
            return self._scheduler.call_in_waiting_thread(partial(self._context.run, function))
        return self._context.run(function)

    def run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Await a coroutine in the episode's task, and return the result."""
        loop = _get_event_loop()
        if self._task is None:
            self._task = self._context.run(asyncio.run_coroutine_threadsafe, self._serve_coroutines(), loop)
        future: Future[Any] = Future()
        loop.call_soon_threadsafe(self._coroutines.put_nowait, (coroutine, future))
        wait([future, self._task], return_when=FIRST_COMPLETED)
        if not future.done():
            raise RuntimeError("an async client has cancelled the episode's task")
        return future.result()

    def shutdown(self) -> None:
        """End the thread and the task once they are idle."""
        self._actions.put(None)
        if self._task is not None:
            _get_event_loop().call_soon_threadsafe(self._coroutines.put_nowait, None)

    def _serve_actions(self) -> None:
        for action, future in iter(self._actions.get, None):
            with self._scheduler.slots:
                try:
                    if future.set_running_or_notify_cancel():
                        future.set_result(action())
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
    return asyncio.run_coroutine_threadsafe(coroutine, _get_event_loop()).result()


def _get_event_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop that runs async rewards and tools, in a background thread.

    All calls share it, because an async HTTP client is tied to one loop. It needs its own thread, because a notebook
    already runs a loop in the main thread, and because a connection must answer its pings while the model samples.
    """
    with _LOOP_LOCK:  # `cache` alone would let two threads each start a loop.
        return _start_event_loop()


@cache
def _start_event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()

    def serve() -> None:
        while True:
            with suppress(SystemExit):  # Keep the loop alive. The caller gets the SystemExit from its future.
                loop.run_forever()

    threading.Thread(target=serve, name="rewards", daemon=True).start()
    return loop


os.register_at_fork(after_in_child=_start_event_loop.cache_clear)  # The thread does not survive a fork.
