"""Runs the rewards and the environment of a job in Monty, a Python interpreter without access to the machine.

Each call gets a new process with an empty environment, a frozen clock and a fixed seed.
"""

from __future__ import annotations

import json
import math
import re
import resource
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from functools import partial
from time import thread_time
from typing import Any, Final

import psutil
import pydantic_monty as monty
from pydantic_core import from_json

from sentinel_market.train.config.environment import Environment
from sentinel_market.train.config.rewards import Source
from sentinel_market.train.rewards.calls import LOGGERS, CallError, Keywords, collect_scores, wrong_arguments
from sentinel_market.train.rewards.inputs import FIRST_STEP, Completion, RewardRow, TrainerState
from sentinel_market.utils.errors import JobUnavailableError
from sentinel_market.utils.text import shorten

SANDBOX_VERSION: Final = f"monty {monty.__version__}"
MAX_REPLY_CHARS: Final = 100_000
"""A tool's reply is cut to this length, also in a local run."""

_RUN_NATIVELY: Final = "A local command runs it as ordinary Python if --environment, --tool or --reward names its file"
_MAX_BATCH_CHARS: Final = 16 << 20
"""The most characters of JSON that the episodes of a batch can return in all their turns."""
_TIME_LIMITS_PER_BATCH: Final = 5
"""All turns of a batch together get this many times the time of one call."""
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
_STATIC_METHOD: Final = re.compile(r"@staticmethod(\s+(?:async )?def (\w+)\()")
# The driver runs after the untrusted source, which can redefine any name or return early. So its result is untrusted.
# Monty has no modules, so code from another file runs in a dictionary. `_rebuild` mirrors `batches.NativeEpisode`.
_DRIVER: Final = """
import json as _json
import random as _random

class _TrainerState:
    global_step = {state.global_step}
    max_steps = {state.max_steps}

_definitions = dict()
_modules = dict()
for _key, _source in _sources.items():
    _module = None if _source["file"] == _main["file"] else _modules.setdefault(_source["file"], dict())
    try:
        if _source != _main:
            exec(_source["text"], _module)
        _definitions[_key] = eval(_source["function"], _module)
    except Exception as _error:
        raise ImportError("cannot load " + _source["function"] + " of " + _source["file"] + ": " + str(_error))

async def _resolve(result):
    return await result if type(result).__name__ == "coroutine" else result

async def _call(instance, name, arguments):
    function = _definitions.get(name) or getattr(instance, name)
    if name in ("reset", "get_reward"):
        return await _resolve(function(**arguments))
    try:
        result = await _resolve(function(**arguments))
        text = str(result)
        if isinstance(result, list) and len(text) <= {max_reply_chars}:
            return _json.loads(_json.dumps(result, default=str))
    except MemoryError:
        raise
    except Exception as error:
        text = str(dict(error=str(error)))
    return text[:{max_reply_chars}]

async def _rebuild(episode):
    _random.seed(episode["seed"])
    instance = _definitions[None]() if None in _definitions else None
    results = []
    for turn in episode["turns"]:
        results = [await _call(instance, name, arguments) for name, arguments in turn]
    return instance, results

def _last_results(**keywords):
    return [results for _, results in _episodes]

_keywords = _json.loads(_keywords)
if _sources:
    _episodes = [await _rebuild(episode) for episode in _keywords["environments"]]
    _keywords["environments"] = [instance for instance, _ in _episodes]
for _name in {loggers}:
    _keywords[_name] = lambda *args, **kwargs: None
_result = await _resolve({function}(**_keywords, trainer_state=_TrainerState()))
_json.dumps(_result, default=lambda value: float(value) if "Decimal" in str(type(value)) else list(value))
"""


def time_limit_seconds(num_completions: int) -> float:
    """Return the CPU time that one call can take. After a failure, the search for the row makes further calls."""
    return _BASE_SECONDS + _SECONDS_PER_COMPLETION * num_completions + _GRACE_SECONDS


def environment_seconds(num_episodes: int) -> float:
    """Return the CPU time that `reset` and all turns of a batch can take. Each Python reward has its own limit."""
    return (_TIME_LIMITS_PER_BATCH + 1) * time_limit_seconds(num_episodes)  # The last turn can start just in time.


def call_in_sandbox(
    source: Source,
    rows: Sequence[RewardRow],
    completions: Sequence[Completion],
    *,
    environment: Environment | None = None,
    instances: list[Any] | None = None,
    trainer_state: TrainerState = FIRST_STEP,
) -> list[float | None]:
    """Call an untrusted function as `call_function` does. Any thread may use this.

    Raises:
        RewardError: The function has failed, or exceeded a limit.
        JobUnavailableError: This machine cannot start the sandbox.
    """
    sandbox = Sandbox(source, len(rows), environment, trainer_state=trainer_state)
    call = partial(sandbox.call, source.function, max_chars=100_000 + 100 * len(rows))
    return collect_scores(call, rows, completions, describe=source.describe, instances=instances)


def require_working_sandbox() -> None:
    """Raise JobUnavailableError if this machine cannot start the sandbox."""
    with _start_session(0):
        pass


@dataclass
class Sandbox:
    """Calls untrusted code for one batch. Its methods raise CallError if that fails.

    Attributes:
        source: The code that runs at the top level. The line of a failure refers to it.
        count: The number of completions, which sets the limits.
        environment: The code that rebuilds the keyword `environments` from each episode's seed and calls.
        used_seconds: The CPU time of all calls so far.
        used_chars: The size of their results.
    """

    source: Source
    count: int
    environment: Environment | None
    trainer_state: TrainerState = FIRST_STEP
    used_seconds: float = 0.0
    used_chars: int = 0

    def rebuild(self, episodes: list[Any]) -> list[list[Any]]:
        """Rebuild episodes from their `seed` and `turns`, and return the results of the calls in their last turns."""
        if self.used_seconds > _TIME_LIMITS_PER_BATCH * time_limit_seconds(self.count):
            raise CallError(f"{_TOO_SLOW} for all turns of a step", has_row=False)
        results = self.call("_last_results", {"environments": episodes}, max_chars=_MAX_BATCH_CHARS - self.used_chars)
        if isinstance(results, list) and all(isinstance(turn, list) for turn in results):
            num_calls = [len(episode["turns"][-1]) for episode in episodes]
            if list(map(len, results)) == num_calls:
                return results
        raise CallError("did not return one result for each call")

    def call(self, function: str, keywords: Keywords, *, max_chars: int, may_retry: bool = True) -> object:
        """Call a function in a new process, and return its result, which has at most `max_chars` as JSON."""
        start = thread_time()
        main = _prepare(self.source)
        code = (
            main["text"]
            + "\n"
            + _DRIVER.format(
                function=function, loggers=LOGGERS, state=self.trainer_state, max_reply_chars=MAX_REPLY_CHARS
            )
        )
        sources = {}
        if self.environment:
            # The factory's key is None, which cannot be the name of a tool.
            named = {None: self.environment.factory} | {tool.name: tool.source for tool in self.environment.tools}
            sources = {name: _prepare(source) for name, source in named.items() if source}
        with _start_session(self.count) as session:
            try:
                inputs = {"_keywords": json.dumps(keywords, ensure_ascii=False), "_main": main, "_sources": sources}
                result = session.feed_run(code, inputs=inputs, print_callback=lambda *_: None)
            except (monty.MontyError, ValueError) as error:  # Invalid Unicode raises ValueError.
                if may_retry and isinstance(error, monty.MontyCrashedError) and not error.timed_out:
                    # The machine may have killed the process.
                    return self.call(function, keywords, max_chars=max_chars, may_retry=False)
                raise _explain(error, self.source, keywords) from None
            # Monty's clock leaves out the time to transfer inputs, printed text and refused requests.
            # So also check the CPU time of the sandbox's process plus this thread.
            with suppress(psutil.Error):
                used = psutil.Process(session.worker_pid).cpu_times()
                seconds = used.user + used.system + thread_time() - start
                self.used_seconds += seconds
                if seconds > time_limit_seconds(self.count):
                    raise CallError(_TOO_SLOW)
        # The result is untrusted, so its size is bounded before it is parsed. The parser bounds its depth.
        if isinstance(result, str) and len(result) <= max_chars:
            self.used_chars += len(result)
            with suppress(ValueError):
                return from_json(result)
        raise CallError("returned much more than a number or a reply for each completion")


def _prepare(source: Source) -> dict[str, str]:
    """Return the fields of a source for the driver. Monty lacks static methods, so they become ordinary ones."""
    if not (source.text and source.function.isidentifier()):
        reason = f"has no source for the sandbox. Define it by name at the top level of a file. {_RUN_NATIVELY}"
        raise CallError(reason, has_row=False)

    def add_self(method: re.Match[str]) -> str:
        # A call through the class would get the wrong arguments. Then the decorator stays, and Monty refuses it.
        is_called_on_self = source.text.count(f".{method[2]}") == source.text.count(f"self.{method[2]}")
        return f"{method[1]}_self, " if is_called_on_self else method[0]

    return asdict(source) | {"text": _STATIC_METHOD.sub(add_self, source.text)}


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
            f"cannot be loaded in the sandbox, which has only a part of Python ({text}). {_RUN_NATIVELY}",
            line,
            has_row=False,
        )
    if isinstance(cause, TypeError) and len(frames) == 1:  # The call failed before it entered the function.
        return wrong_arguments(text, keywords)
    return CallError(f"raised {text}", line)
