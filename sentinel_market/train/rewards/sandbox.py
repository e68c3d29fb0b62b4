"""Runs the reward function of a job in Monty, a Python interpreter without access to the machine.

Each call gets a new process with an empty environment, a frozen clock and a fixed seed.
"""

from __future__ import annotations

import json
import math
import resource
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from time import thread_time
from typing import Final

import psutil
import pydantic_monty as monty

from sentinel_market.train.rewards.calls import LOGGERS, CallError, Keywords, collect_scores, shorten, wrong_arguments
from sentinel_market.train.rewards.functions import Source
from sentinel_market.train.rewards.inputs import Completion, RewardRow
from sentinel_market.utils.errors import JobUnavailableError

SANDBOX_VERSION: Final = f"monty {monty.__version__}"

_BASE_SECONDS: Final = 2.0
_SECONDS_PER_COMPLETION: Final = 0.02
_GRACE_SECONDS: Final = 0.5
"""A process is killed this long after its time limit. Monty cannot check its clock during one long operation."""
_WALL_FACTOR: Final = 10
"""The limit on wall-clock time, as a multiple of the CPU time limit."""
_TOO_SLOW: Final = "exceeded the sandbox's time limit"
_MEMORY_BYTES: Final = 128 << 20
_RECURSION_DEPTH: Final = 500
_POLICY: Final[monty.OSPolicy] = {
    "datetime": datetime(2026, 1, 1, tzinfo=UTC),
    "process_time": "zero",
    "random_start": {"seed": 0},
    "sleep": "zero",
}
# The driver runs after the untrusted source, which can redefine any name or return early. So its result is untrusted.
_DRIVER: Final = """
import json as _json
_scores = {function}(**_json.loads(_keywords), **{{name: lambda *args, **kwargs: None for name in {loggers}}})
if type(_scores).__name__ == "coroutine":
    _scores = await _scores
_json.dumps(_scores, default=lambda value: float(value) if "Decimal" in str(type(value)) else list(value))
"""


def time_limit_seconds(num_completions: int) -> float:
    """Return the CPU time that one call can take. After a failure, the search for the row makes further calls."""
    return _BASE_SECONDS + _SECONDS_PER_COMPLETION * num_completions + _GRACE_SECONDS


def call_in_sandbox(source: Source, rows: Sequence[RewardRow], completions: Sequence[Completion]) -> list[float | None]:
    """Call an untrusted function as `call_function` does. Any thread may use this.

    Raises:
        RewardError: The function has failed, or exceeded a limit.
        JobUnavailableError: This machine cannot start the sandbox.
    """
    return collect_scores(partial(_call, source), rows, completions, describe=source.describe)


def require_working_sandbox() -> None:
    """Raise JobUnavailableError if this machine cannot start the sandbox."""
    with _start_session(0):
        pass


def _call(source: Source, keywords: Keywords, *, may_retry: bool = True) -> object:
    if not (source.text and source.function.isidentifier()):
        raise CallError("has no source for the sandbox. Define it at the top level of a file", has_row=False)
    count = len(keywords["completions"])
    start = thread_time()
    code = source.text + "\n" + _DRIVER.format(function=source.function, loggers=LOGGERS)
    with _start_session(count) as session:
        try:
            inputs = {"_keywords": json.dumps(keywords, ensure_ascii=False)}
            result = session.feed_run(code, inputs=inputs, print_callback=lambda *_: None)
        except (monty.MontyError, ValueError) as error:  # Invalid Unicode raises ValueError.
            if may_retry and isinstance(error, monty.MontyCrashedError) and not error.timed_out:
                return _call(source, keywords, may_retry=False)  # The machine may have killed the process.
            raise _explain(error, source, keywords) from None
        # Monty's clock leaves out the time to transfer inputs, printed text and refused requests.
        # So also check the CPU time of the sandbox's process plus this thread.
        with suppress(psutil.Error):
            used = psutil.Process(session.worker_pid).cpu_times()
            if used.user + used.system + thread_time() - start > time_limit_seconds(count):
                raise CallError(_TOO_SLOW)
    # The result is untrusted, so its size is bounded before it is parsed.
    if isinstance(result, str) and len(result) <= 100_000 + 100 * count:
        with suppress(ValueError, RecursionError):
            return json.loads(result)
    raise CallError("returned much more than a number for each completion")


@contextmanager
def _start_session(num_completions: int) -> Iterator[monty.MontySession]:
    seconds = time_limit_seconds(num_completions)
    limits: monty.ResourceLimits = {
        "max_feed_duration_secs": seconds - _GRACE_SECONDS,
        "max_memory": _MEMORY_BYTES,
        "max_recursion_depth": _RECURSION_DEPTH,
        "max_suspensions": 1000 + 10 * num_completions,  # Each undefined name in an `eval` is a suspension.
    }
    with ExitStack() as stack:
        try:
            pool = monty.Monty(
                min_processes=0,
                max_processes=1,
                execution_clock="cpu" if psutil.LINUX else "wall",
                request_timeout=_WALL_FACTOR * seconds,
                feed_duration_limit_grace=_GRACE_SECONDS,
            )
            checkout = stack.enter_context(pool).checkout(
                limits=limits, os_policy=_POLICY, assert_message_annotations=False
            )
            session = stack.enter_context(checkout)
            session.feed_run("None")  # No untrusted code has run yet, so a failure here is this machine's fault.
            if psutil.LINUX:
                # These kernel limits end the sandbox even if its parent is killed, and deny it files and sockets.
                process = psutil.Process(session.worker_pid)
                process.rlimit(resource.RLIMIT_CPU, (math.ceil(seconds) + 1,) * 2)
                for name in (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE):
                    process.rlimit(name, (0, 0))
        except (OSError, RuntimeError, psutil.Error, monty.MontyError) as error:
            raise JobUnavailableError(f"this machine cannot start the sandbox: {shorten(str(error))}") from error
        yield session


def _explain(error: Exception, source: Source, keywords: Keywords) -> CallError:
    """Translate an error. Monty's own messages about limits hold measurements, which differ between machines."""
    if isinstance(error, monty.MontyCrashedError):
        return CallError(_TOO_SLOW if error.timed_out else "crashed the sandbox")
    if not isinstance(error, monty.MontyRuntimeError | monty.MontySyntaxError):
        return CallError("cannot be passed to the sandbox with its inputs")
    frames = [frame.line for frame in error.traceback() if frame.filename != "<string>"]
    num_lines = source.text.count("\n") + 1
    line = next((line for line in reversed(frames) if line <= num_lines), None)
    cause = error.exception()
    text = shorten(error.display("type-msg"))
    if isinstance(cause, TimeoutError):
        return CallError(_TOO_SLOW)
    if isinstance(cause, MemoryError):
        return CallError(f"exceeded the sandbox's {_MEMORY_BYTES >> 20} MiB of memory", line)
    failed_before_driver = frames and frames[0] <= num_lines
    if isinstance(error, monty.MontySyntaxError) or failed_before_driver:
        return CallError(
            f"cannot be loaded in the sandbox, which has only a part of Python ({text})", line, has_row=False
        )
    if isinstance(cause, TypeError) and frames == [num_lines + 3]:  # On this line, the driver calls the function.
        return wrong_arguments(text, keywords)
    return CallError(f"raised {text}", line)
