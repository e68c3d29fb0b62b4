"""A user's Python reward function: importing it, reading its source, and calling it natively."""

from __future__ import annotations

import ast
import asyncio
import inspect
import linecache
import logging
import signal
import sys
import threading
import traceback
from collections import UserList
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import cache, partial
from itertools import takewhile
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, Final

from sentinel_market.train.config.rewards import MAX_SOURCE_BYTES, Source
from sentinel_market.train.rewards.calls import LOGGERS, CallError, Keywords, collect_scores, wrong_arguments
from sentinel_market.train.rewards.extraction import extract_definition
from sentinel_market.train.rewards.inputs import FIRST_STEP, Completion, RewardRow, TrainerState
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.text import shorten

logger = logging.getLogger(__name__)

_SLOW_SECONDS: Final = 60.0
"""The duration of a native call after which the user is warned. It may rightly be slow, so it is not stopped."""

_modules: dict[tuple[Path, bytes], ModuleType] = {}
"""The imported files by their paths and contents."""


def load_function(path: Path, name: str) -> Callable[..., Any]:
    """Import a file natively, once, and return one of its functions. It can import the files beside it.

    Raises:
        RewardError: The file cannot be read or imported, or has no such function.
    """
    try:
        key = (path.resolve(), path.read_bytes())
    except OSError as error:
        raise RewardError(f"cannot read the file {path} ({error.strerror}): check its path") from None
    if key not in _modules:
        _modules[key] = _import_file(*key)
    namespace = vars(_modules[key])
    function: Callable[..., Any] | None = namespace.get(name)
    if not callable(function):
        own = [n for n, value in namespace.items() if getattr(value, "__module__", "") == namespace["__name__"]]
        way_out = f"choose one of {shorten(', '.join(own))}" if own else "define it at the top level"
        raise RewardError(f"{path} has no function or class {name!r}: {way_out}")
    return function


def _import_file(path: Path, content: bytes) -> ModuleType:
    module = ModuleType(f"_reward_file_{len(_modules)}")  # Under its own name it could hide a library.
    module.__file__ = str(path)
    sys.modules[module.__name__] = module
    packages = list(takewhile(lambda folder: (folder / "__init__.py").is_file(), path.parents))
    module.__package__ = ".".join(folder.name for folder in reversed(packages))
    folders = list(dict.fromkeys([str(path.parent), str(path.parents[len(packages)])]))
    sys.path[:0] = folders
    try:
        exec(compile(content, path, "exec", dont_inherit=True), vars(module))
    except (Exception, SystemExit) as error:
        line = _last_line(traceback.walk_tb(error.__traceback__), vars(module))
        reason = _describe_error(error)
        way_out = "correct that line"
        if isinstance(error, SyntaxError) and line is None:
            line, reason = error.lineno, f"SyntaxError: {error.msg}"
        elif isinstance(error, ModuleNotFoundError):
            way_out = f"install the package with `{sys.executable} -m pip install`"
        elif isinstance(error, SystemExit):
            way_out = 'put the code of the script under `if __name__ == "__main__":`'
        raise RewardError(f"cannot import {path.name}, line {line or 1} ({reason}): {way_out}") from error
    finally:
        # The folders stay for imports inside functions, but last, so that they hide none of our libraries.
        for folder in set(folders).intersection(sys.path):
            sys.path.remove(folder)
        sys.path += [folder for folder in folders if folder not in sys.path]
    return module


def read_source(function: Callable[..., Any]) -> Source:
    """Return the statements of a function's file or notebook that the function needs.

    The text is empty for a lambda, a closure or another callable that no top-level name refers to.
    """
    namespace, name = _find_global(function)
    file, text = _read_text(namespace)
    nested_line = None
    if name is None:
        name = getattr(function, "__name__", type(function).__name__).strip("<>")
        if not inspect.isfunction(function) or function.__closure__ or "__file__" not in namespace:
            return Source(file, name[:100], "")
        nested_line = function.__code__.co_firstlineno
    # A script that is still running may define the same names again further down.
    running = (line for frame, line in traceback.walk_stack(sys._getframe()) if _is_top_level(frame, namespace))
    try:
        text = extract_definition(
            text,
            name,
            is_main=namespace.get("__name__") == "__main__",
            last_line=next(running, None),
            nested_line=nested_line,
        )
    except (SyntaxError, ValueError, RecursionError):
        text = ""
    return Source(file, name[:100], text if len(text.encode()) <= MAX_SOURCE_BYTES else "")


def _is_top_level(frame: FrameType, namespace: dict[str, Any]) -> bool:
    return frame.f_code.co_name == "<module>" and frame.f_code.co_filename == namespace.get("__file__")


def _find_global(function: Callable[..., Any]) -> tuple[dict[str, Any], str | None]:
    """Return the globals that hold a function, and its name there. If none do, return its own globals and None."""
    inner = inspect.unwrap(function.func if isinstance(function, partial) else function)
    own = getattr(inner, "__globals__", None) or getattr(inspect.getmodule(inner), "__dict__", {})
    for namespace in (own, *map(vars, _modules.values()), vars(sys.modules["__main__"])):
        names = [name for name, value in namespace.items() if value is function]
        if names:
            return namespace, min(names, key=lambda name: name.startswith("_"))  # Avoid IPython's aliases, like `_`.
    return own, None


def _read_text(namespace: dict[str, Any]) -> tuple[str, str]:
    """Return the base name and the text of a module's file. For IPython, join the cells that have run."""
    path = namespace.get("__file__")
    if path:
        linecache.checkcache(path)
        return Path(path).name, "".join(linecache.getlines(path, namespace))
    cells = []
    for cell in namespace.get("_ih", ()):
        with suppress(SyntaxError):
            ast.parse(cell)
            cells.append(cell)
    return "notebook" if cells else "input", "\n".join(cells)


def call_function(
    function: Callable[..., Any],
    rows: Sequence[RewardRow],
    completions: Sequence[Completion],
    *,
    instances: list[Any] | None = None,
    trainer_state: TrainerState = FIRST_STEP,
) -> list[float | None]:
    """Call a function natively with TRL's keywords, and return its scores.

    There is one row for each completion, and one of the `instances` if the run has an environment.

    Raises:
        RewardError: It has raised an exception, or not returned a finite number or None for each completion.
    """
    environments = _WatchedList()

    def call(keywords: Keywords) -> object:
        # The search for a failing row must not run an environment again, so its calls succeed without running.
        if environments.was_read:
            return [None]
        shared: dict[str, object] = dict.fromkeys(LOGGERS, lambda *_, **__: None)
        if instances:
            environments.data = keywords["environments"]
            shared["environments"] = environments
        copies = {name: list(map(deepcopy, cells)) for name, cells in keywords.items() if name not in shared}
        try:
            result = function(**copies, **shared, trainer_state=trainer_state)
            if inspect.iscoroutine(result):
                result = run_coroutine(result)
            if isinstance(result, Iterator):  # A generator's code runs only now.
                return list(result)
            return result.tolist() if hasattr(result, "tolist") else result
        except (Exception, SystemExit) as error:
            # A single frame means that the call failed before it entered the function.
            if isinstance(error, TypeError) and len(traceback.extract_tb(error.__traceback__)) == 1:
                raise wrong_arguments(_describe_error(error), keywords) from None
            raise explain_exception(function, error, environments.position) from error

    describe = partial(describe_function, function)
    with warn_when_slow(function, rows):
        return collect_scores(call, rows, completions, describe=describe, instances=instances)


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
    source = read_source(function)
    code = None if source.text else getattr(function, "__code__", None)
    if code and not line:
        line = code.co_firstlineno
    return source.describe(line, role=role)


def explain_exception(function: Callable[..., Any], error: BaseException, index: int | None = None) -> CallError:
    """Return the failure of a function that has raised an exception, with the last line that has run in its file."""
    namespace, _ = _find_global(function)
    line = _last_line(traceback.walk_tb(error.__traceback__), namespace)
    return CallError(f"raised {_describe_error(error)}", line, index=index)


def warn_when_slow(
    function: Callable[..., Any], rows: Sequence[RewardRow], *, role: str = "reward function"
) -> AbstractContextManager[None]:
    """Return a context that logs the function's current line and the rows if it takes long."""

    def warn(frame: FrameType | None) -> None:
        namespace, _ = _find_global(function)
        line = _last_line(reversed(list(traceback.walk_stack(frame))), namespace)
        description = describe_function(function, line, role=role)
        places = shorten("; ".join(dict.fromkeys(row.location for row in rows)))
        logger.warning("%s is still running after %.0f s on %s. Ctrl-C stops it.", description, _SLOW_SECONDS, places)

    return _when_slow(warn)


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


@contextmanager
def _when_slow(report: Callable[[FrameType | None], None]) -> Iterator[None]:
    """Report this thread's frame once if the block takes long."""
    thread = threading.get_ident()
    timer = threading.Timer(_SLOW_SECONDS, lambda: report(sys._current_frames().get(thread)))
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
