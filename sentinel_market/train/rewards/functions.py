"""A user's Python reward function: importing it, calling it, and describing its failures."""

from __future__ import annotations

import inspect
import logging
import os
import re
import signal
import sys
import threading
import traceback
from collections import UserList
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

from sentinel_market.engine.compute.classes import caller_settings
from sentinel_market.engine.config.rewards import FIRST_STEP, TrainerState
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.calls import (
    LOGGERS,
    CallError,
    check_scores,
    find_row,
    make_keywords,
    wrong_arguments,
)
from sentinel_market.train.rewards.concurrency import run_coroutine
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.train.rewards.modules import import_file, imported_files
from sentinel_market.train.rewards.retries import call_with_retries, is_transient
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.interrupts import reraise_interrupts
from sentinel_market.utils.text import shorten

logger = logging.getLogger(__name__)

_THREAD_ADVICE: Final = (
    "Async code runs in a background thread, and so does all code if you raise `max_concurrency`. Use a plain "
    "function with `max_concurrency = 1`, or open SQLite with check_same_thread=False"
)
_SLOW_SECONDS: Final = 60.0
"""The duration of a call after which the user is warned. The call is not stopped, because it may just be slow."""


def load_function(path: Path, name: str) -> Callable[..., Any]:
    """Import a file, once, and return one of its functions. It can import the files beside it.

    Raises:
        RewardError: The file cannot be read or imported, or has no such function.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise RewardError(f"cannot read the file {path} ({error.strerror}): check its path") from None
    resolved = path.resolve()
    with keep_working_directory(f"importing {path}"):
        try:
            namespace = vars(import_file(resolved, content))
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            raise _explain_import(resolved, error) from error
    function: Callable[..., Any] | None = namespace.get(name)
    if not callable(function):
        module_name = namespace["__name__"]
        defined = [key for key, value in namespace.items() if getattr(value, "__module__", "") == module_name]
        way_out = f"choose one of {shorten(', '.join(defined))}" if defined else "define it at the top level"
        raise RewardError(f"{path} has no function or class {name!r}: {way_out}")
    return function


def _explain_import(path: Path, error: BaseException) -> RewardError:
    line = None
    for frame in traceback.extract_tb(error.__traceback__):
        if Path(frame.filename).resolve() == path:
            line = frame.lineno
    reason = _describe_error(error)
    way_out = "correct that line"
    if isinstance(error, SyntaxError) and line is None:
        line = error.lineno
        reason = f"SyntaxError: {error.msg}"
    elif isinstance(error, ModuleNotFoundError) and error.name == "bitsandbytes" and error.name in sys.modules:
        way_out = "the command line hides that package, so call `sentinel_market.tune` from Python"
    elif isinstance(error, ModuleNotFoundError):
        way_out = f"install the package with `{sys.executable} -m pip install`"
    elif isinstance(error, SystemExit):
        way_out = 'put the code of the script under `if __name__ == "__main__":`'
    return RewardError(f"cannot import {path.name}, line {line or 1} ({reason}): {way_out}")


def name_function(function: Callable[..., Any]) -> tuple[str, str]:
    """Return the base name of a function's file, and the function's name there."""
    namespace, name = find_global(function)
    name = name or str(getattr(function, "__name__", type(function).__name__)).strip("<>")
    return Path(namespace.get("__file__") or "input").name, name[:100]


def find_global(function: Callable[..., Any]) -> tuple[dict[str, Any], str | None]:
    """Return the globals that hold a function, and its name there. If none do, return its own globals and None."""
    inner = inspect.unwrap(function.func if isinstance(function, partial) else function)
    own = getattr(inner, "__globals__", None) or getattr(inspect.getmodule(inner), "__dict__", {})
    for namespace in (own, *map(vars, imported_files.values()), vars(sys.modules["__main__"])):
        names = [name for name, value in namespace.items() if value is function]
        if names:
            return namespace, min(names, key=lambda name: name.startswith("_"))  # Avoid IPython's aliases, like `_`.
    return own, None


def call_function(
    function: Callable[..., Any],
    rows: Sequence[RewardRow],
    completions: Sequence[Completion],
    *,
    instances: list[Any] | None = None,
    trainer_state: TrainerState = FIRST_STEP,
) -> list[float | None]:
    """Call a function with TRL's keywords, and return its scores.

    There is one row for each completion, and one of the `instances` if the run has an environment.

    Raises:
        RewardError: It has raised an exception, or not returned a finite number or None for each completion.
    """
    keywords = make_keywords(rows, completions)
    environments = _WatchedList()

    @reraise_interrupts()
    def attempt(indices: Sequence[int]) -> object:
        copies: dict[str, Any] = {}
        for name, cells in keywords.items():
            copies[name] = [deepcopy(cells[index]) for index in indices]
        if instances:
            environments.data = [instances[index] for index in indices]
            copies["environments"] = environments
        try:
            result = function(**copies, **dict.fromkeys(LOGGERS, _log_nothing), trainer_state=trainer_state)
        except TypeError as error:
            if len(traceback.extract_tb(error.__traceback__)) == 1:  # The call has not entered the function.
                raise wrong_arguments(_describe_error(error), copies) from None
            raise
        if inspect.iscoroutine(result):
            result = run_coroutine(result)
        if isinstance(result, Iterator):  # A generator's code runs only now.
            return list(result)
        return result.tolist() if hasattr(result, "tolist") else result

    def score(indices: Sequence[int]) -> list[float | None]:
        try:
            if len(indices) < len(rows):  # The search for a failing row does not wait for a service.
                return check_scores(attempt(indices), len(indices))
            return check_scores(call_with_retries(partial(attempt, indices), is_transient), len(rows))
        except (CallError, KeyboardInterrupt):
            raise
        except BaseException as error:  # The timeouts and the panics of some libraries do not derive from Exception.
            raise explain_exception(function, error, environments.position) from error

    with caller_settings(), keep_working_directory(describe_function(function)), warn_when_slow(function, rows):
        try:
            return score(range(len(rows))) if rows else []
        except CallError as failure:
            # The search for the failing row must not run an environment again.
            index = failure.index if environments.was_read else find_row(score, len(rows), failure)
            row = None if index is None else rows[index]
            raise failure.explain(describe_function(function, failure.line), row) from failure.__cause__


def _log_nothing(*_args: object, **_kwargs: object) -> None:
    """Stand in for TRL's loggers. Unlike a lambda, it can be sent to a process pool with the other keywords."""


class _WatchedList(UserList[Any]):
    """A list that knows which item was read last, which is the failing row if a function loops over it."""

    was_read = False
    position: int | None = None

    def __getitem__(self, index: Any) -> Any:
        self.was_read = True
        self.position = index if index in range(len(self)) else None  # A finished loop has read past the end.
        return self.data[index]


def describe_function(function: Callable[..., Any], line: int | None = None, *, role: str = "reward function") -> str:
    """Name a function and its file for an error message. `line` defaults to its definition."""
    file, name = name_function(function)
    with suppress(AttributeError):  # A class or a callable object has no code of its own.
        line = line or inspect.unwrap(getattr(function, "func", function)).__code__.co_firstlineno
    place = f", line {line}" if line else ""
    return f"the {role} {shorten(name)} ({shorten(file)}{place})"


def explain_exception(function: Callable[..., Any], error: BaseException, index: int | None = None) -> CallError:
    """Return the failure of a function that has raised an exception, with the last line that has run in its file."""
    namespace, _ = find_global(function)
    line = _last_line(traceback.walk_tb(error.__traceback__), namespace)
    needs_other_thread = re.search("main thread|same thread|threaded environment", str(error))
    advice = f". {_THREAD_ADVICE}" if needs_other_thread else ""
    return CallError(f"raised {_describe_error(error)}{advice}", line, index=index)


@contextmanager
def keep_working_directory(culprit: str, *, before_restoring: Callable[[], None] | None = None) -> Iterator[None]:
    """If the block leaves the process in another working directory, change back and raise RewardError.

    The run's relative paths, such as its output folder, depend on that directory, and all episodes share it.
    """
    original = _find_working_directory()
    has_moved = False
    try:
        yield
    finally:
        if original and _find_working_directory() != original and original.is_dir():
            has_moved = True
            if before_restoring:
                before_restoring()
            os.chdir(original)
    if has_moved:
        raise RewardError(
            f"{culprit} has changed the working directory, which the whole run shares; "
            "change back before returning, or pass `cwd` to a subprocess"
        )


def _find_working_directory() -> Path | None:
    """Return the working directory, or None if it has been deleted."""
    try:
        return Path.cwd()
    except FileNotFoundError:
        return None


@contextmanager
def warn_when_slow(
    function: Callable[..., Any], rows: Sequence[RewardRow], *, role: str = "reward function"
) -> Iterator[None]:
    """Log the function's current line and the rows, once, if the block takes long."""
    thread = threading.get_ident()

    def warn() -> None:
        frame = sys._current_frames().get(thread)
        namespace, _ = find_global(function)
        line = _last_line(reversed(list(traceback.walk_stack(frame))), namespace)
        description = describe_function(function, line, role=role)
        places = shorten("; ".join(dict.fromkeys(row.location for row in rows)))
        logger.warning("%s is still running after %.0f s on %s. Ctrl-C stops it.", description, _SLOW_SECONDS, places)

    timer = threading.Timer(_SLOW_SECONDS, warn)
    timer.daemon = True
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            # A slow regular expression holds the GIL, which blocks the timer's thread. Signal handlers still run, so
            # this handler releases the GIL by waiting for the timer. SIGALRM stays free for the user's code.
            previous_handler = signal.signal(signal.SIGVTALRM, lambda *_: timer.join(1))
            stack.callback(signal.signal, signal.SIGVTALRM, previous_handler)
            stack.callback(signal.setitimer, signal.ITIMER_VIRTUAL, 0)
            signal.setitimer(signal.ITIMER_VIRTUAL, _SLOW_SECONDS, _SLOW_SECONDS)
        stack.callback(timer.cancel)
        timer.start()
        yield


def _last_line(frames: Iterable[tuple[FrameType, int]], namespace: dict[str, Any]) -> int | None:
    """Return the last line that has run in a module, from frames that start with the outermost."""
    lines = [line for frame, line in frames if frame.f_globals is namespace and frame.f_code.co_filename != "<string>"]
    return lines[-1] if lines else None


def _describe_error(error: BaseException) -> str:
    return shorten(f"{type(error).__name__}: {error}".removesuffix(": "))
