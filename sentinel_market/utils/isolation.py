"""Child processes that compute for a program, so that nothing a job does can end the program itself.

A program holds the keys and the connections. It sends a `ChildProcess` module-level functions to call, each with a time
limit. Children are forked by the *launcher*, a `ForkServer` that has never computed or opened a key. When the program
ends, the launcher and all children end too.
"""

import faulthandler
import io
import os
import pickle
import resource
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, Final, NoReturn, cast

import psutil

from sentinel_market.utils.errors import ConfigError, ProcessFailedError, SentinelError, StoppedError
from sentinel_market.utils.files import disk_errors
from sentinel_market.utils.fork_server import ForkedServer, ForkServer
from sentinel_market.utils.mapped import find_file, map_file
from sentinel_market.utils.memory import add_wsl_hint, free_memory
from sentinel_market.utils.packages import broken_package_errors, describe_broken_package
from sentinel_market.utils.role_packages import prefer_role_packages, prefers_role_packages
from sentinel_market.utils.settings import environment_without_settings
from sentinel_market.utils.startup import end_startup, speed_up_imports, with_deterministic_settings
from sentinel_market.utils.text import escape_controls, first_line

_MODEL_LIBRARIES: Final = (
    "torch.fx.experimental.symbolic_shapes",  # The first backward pass would import this.
    "transformers.models.llama.modeling_llama",
    "peft",
)
START_SECONDS: Final = 600.0
"""The time limit for starting a child, and for any call that is short on a healthy machine."""
_POLL_SECONDS: Final = 0.2
_EXIT_SECONDS: Final = 5.0
_CRASHED: Final = add_wsl_hint("its process has crashed, or was killed")  # A lack of RAM is the usual cause.
_PART_HEADER: Final = struct.Struct("qq")
"""The size of a message's part, and its offset in a file whose descriptor follows.

An offset of -1 means that the part's bytes follow instead.
"""

_launcher_lock = threading.Lock()
_launcher: ForkServer | None = None
_parent: socket.socket | None = None
"""In a child, the connection to its program."""
_import_error: ConfigError | None = None
"""In the launcher and its children, the error of a broken package that has stopped the launcher's imports."""


class ChildProcess:
    """A child that calls functions for this process. Close it to kill it. One thread at a time may use it.

    It gets this process's environment without the SENTINEL_* variables, because those can hold secrets.

    Args:
        builds_models: Whether the launcher imports transformers and peft first. It always imports torch.
        preload: More modules for the launcher to import, which saves each later child that time.
        stopping: Cancels the start when set.

    Raises:
        ConfigError: An installed package is broken, so the launcher cannot import the libraries.
    """

    def __init__(
        self, *, builds_models: bool = True, preload: Sequence[str] = (), stopping: threading.Event | None = None
    ) -> None:
        self._socket = _fork_child(partial(_preload, builds_models, preload))
        self._socket.settimeout(START_SECONDS)
        self._process: psutil.Process | None = None
        environment = with_deterministic_settings(environment_without_settings())
        inherited = (environment, sys.path, prefers_role_packages())
        (pid,) = call_all([self], _initialize_child, *inherited, timeout=START_SECONDS, stopping=stopping)
        with suppress(psutil.NoSuchProcess):
            self._process = psutil.Process(pid)

    def send(self, value: object) -> None:
        """Send a function with its arguments, or the answer to `ask_parent`. Raises ProcessFailedError."""
        try:
            _send(self._socket, value)
        except OSError:
            raise ProcessFailedError(_CRASHED) from None

    def receive(self) -> Any:
        """Wait for a function's result, or for the arguments of `ask_parent`. See `call_all` for the errors."""
        try:
            wait([self._socket])
            error_class, result = _receive(self._socket)
        except OSError, EOFError:
            raise ProcessFailedError(_CRASHED) from None
        if error_class is not None:
            # This skips `__init__`, which in some classes takes other arguments than the message.
            raise error_class.__new__(error_class, result)
        return result

    def require_running(self) -> None:
        """Raise ProcessFailedError if the child has ended."""
        if self._process is None or not self._process.is_running():
            raise ProcessFailedError(_CRASHED)

    def close(self) -> None:
        """Kill the child, and wait until its memory is free."""
        self._socket.close()
        if self._process is not None:
            with suppress(psutil.NoSuchProcess, psutil.TimeoutExpired):
                self._process.kill()
                self._process.wait(_EXIT_SECONDS)


def call_all[T](
    children: Sequence[ChildProcess],
    function: Callable[..., T],
    *args: object,
    timeout: float,
    stopping: threading.Event | None = None,
) -> list[T]:
    """Call a function in all children at once, and return their results. After any error, all children are closed.

    Args:
        timeout: The limit in seconds.
        stopping: The call is abandoned when this is set.

    Raises:
        SentinelError: The function has raised this error. A full or broken disk gives DiskError.
        ProcessFailedError: It has raised any other exception, its process has died, or the time is over.
        StoppedError: `stopping` is set.
    """
    deadline = time.monotonic() + timeout
    sockets = {child._socket: child for child in children}
    results: dict[socket.socket, T] = {}
    try:
        for receiver in children:
            receiver.send((function, args))
        while len(results) < len(sockets):
            waiting = [connection for connection in sockets if connection not in results]
            if stopping is not None and stopping.is_set():
                raise StoppedError("the program is stopping")
            if time.monotonic() > deadline:
                raise ProcessFailedError(f"its process has not answered within {timeout:.0f} s")
            for connection in cast(list[socket.socket], wait(waiting, _POLL_SECONDS)):
                results[connection] = sockets[connection].receive()
    except BaseException as error:
        for child in children:
            child.close()
        if isinstance(error, OSError):  # Another thread has closed a child.
            raise ProcessFailedError(_CRASHED) from None
        raise
    return [results[connection] for connection in sockets]


def run_isolated[T](
    function: Callable[..., T],
    *args: object,
    timeout: float,
    builds_models: bool = True,
    stopping: threading.Event | None = None,
) -> T:
    """Call a function in a fresh child, and return its result. See `call_all` for the errors."""
    with closing(ChildProcess(builds_models=builds_models, stopping=stopping)) as child:
        return call_all([child], function, *args, timeout=timeout, stopping=stopping)[0]


def ask_parent(*args: object) -> object:
    """In a child, send values to the program's `ChildProcess.receive`, and return what the program sends back."""
    assert _parent is not None
    _send(_parent, (None, args))
    return _receive(_parent)


def limit_memory(max_bytes: int = sys.maxsize) -> None:
    """Limit a child's further allocations to `max_bytes` and to the free memory. CUDA would reserve more."""
    if not psutil.LINUX:  # macOS does not enforce the limit.
        return
    limit = psutil.Process().memory_info().data + min(free_memory(), max_bytes)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    if hard_limit == resource.RLIM_INFINITY or limit < hard_limit:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, hard_limit))


def load_model_libraries() -> None:
    """Import the model libraries once, so that forked children inherit them."""
    for name in _MODEL_LIBRARIES:
        import_module(name)
    # peft would build this table of transformers with the first adapter.
    import_module("transformers.conversion_mapping").get_checkpoint_conversion_mapping("llama")


def fork_launcher() -> None:
    """Fork the launcher from this process, so that it need not import the libraries again.

    This process must have a single thread, must not have computed or read a secret, and must have imported torch in the
    environment of `with_deterministic_settings`.
    """
    global _launcher  # noqa: PLW0603 (a process has one launcher)
    _launcher = ForkedServer()


def share_imports_with_launcher(module: str) -> None:
    """Import torch and `module` once for this process and its children. Call it before reading any secret.

    If a fork is not safe, this does nothing, and the launcher starts later as a new interpreter.
    """
    may_have_computed = "torch" in sys.modules
    has_settings = with_deterministic_settings(os.environ) == dict(os.environ)
    can_fork = psutil.LINUX and threading.active_count() == 1
    if can_fork and has_settings and not may_have_computed:
        _preload(builds_models=True, modules=[module])
        fork_launcher()


def _fork_child(preload: Callable[[], None]) -> socket.socket:
    """Return the connection to a new child. Start the launcher if it is not running."""
    global _launcher  # noqa: PLW0603 (a process has one launcher)

    def fork(launcher: ForkServer) -> socket.socket:
        if psutil.MACOS:
            return launcher.fork(_exec_child)[0]
        launcher.preload(partial(_preload_in_launcher, preload))
        return launcher.fork(_run_child)[0]

    with _launcher_lock:
        if _launcher is not None:
            with suppress(ConnectionError):
                return fork(_launcher)
            _launcher.close()
        _launcher = ForkServer(with_deterministic_settings(environment_without_settings()))
        return fork(_launcher)


def _preload(builds_models: bool, modules: Sequence[str]) -> None:
    speed_up_imports()
    if builds_models:
        load_model_libraries()
    for name in ("torch", *modules):
        import_module(name)


def _preload_in_launcher(preload: Callable[[], None]) -> None:
    """Keep a broken package's error for the children to report. If the launcher ended, they would seem to crash."""
    global _import_error  # noqa: PLW0603 (a process imports once)
    if _import_error is not None:
        return
    try:
        with broken_package_errors():
            preload()
    except ConfigError as error:
        _import_error = error


def _exec_child(connection: socket.socket) -> NoReturn:
    """Call `_run_child` in a new interpreter. On macOS, a forked process cannot use Metal until it has called exec."""
    connection.set_inheritable(True)
    os.execv(sys.executable, [sys.executable, "-P", "-m", __name__, str(connection.fileno())])


def _run_child(connection: socket.socket) -> NoReturn:
    """Call functions until the program closes the connection. A reply is (None, result) or (error class, message)."""
    global _parent  # noqa: PLW0603 (a child has one program)
    _parent = connection
    try:
        end_startup()
        connection.settimeout(None)
        while True:
            # No variable holds the request or the reply, so their tensors are freed before the next call.
            _send(connection, _call(*_receive(connection)))
    finally:
        os._exit(0)


def _call(function: Callable[..., object], args: Sequence[object]) -> tuple[type[SentinelError] | None, object]:
    try:
        with disk_errors():
            return None, function(*args)
    except SentinelError as error:
        return type(error), describe_broken_package(error) or str(error)
    except BaseException as error:  # noqa: BLE001 (a job can cause any exception)
        reason = escape_controls(first_line(error)[:200])
        message = describe_broken_package(error) or f"its process has raised {type(error).__name__}({reason})"
        return ProcessFailedError, message


def _initialize_child(environment: Mapping[str, str], path: list[str], runs_role: bool) -> int:
    if _import_error is not None:
        raise _import_error
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:] = path
    if runs_role:
        prefer_role_packages()
    faulthandler.enable(sys.__stderr__ or 2)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):  # When the machine runs out of memory, Linux kills this process first.
        Path("/proc/self/oom_score_adj").write_text("1000")
    return os.getpid()


class _TensorPickler(pickle.Pickler):
    """Passes CPU tensors as numpy arrays, whose memory pickle does not copy."""

    def reducer_override(self, value: object) -> Any:
        torch = sys.modules.get("torch")  # Without it, there are no tensors.
        if torch is not None and isinstance(value, torch.Tensor):
            return torch.from_numpy, (value.detach().contiguous().numpy(),)
        return NotImplemented


def _send(connection: socket.socket, value: object) -> None:
    """Send the number of parts, and then each part after its header. The first part is the pickle.

    A large memory-mapped tensor is not copied. The receiver gets the file's descriptor, and maps the file too.
    """
    stream = io.BytesIO()
    buffers: list[pickle.PickleBuffer] = []
    _TensorPickler(stream, protocol=5, buffer_callback=buffers.append).dump(value)
    parts = [stream.getbuffer(), *(buffer.raw() for buffer in buffers)]
    connection.sendall(len(parts).to_bytes(8))
    for part in parts:
        descriptor, offset = find_file(part) or (None, -1)
        connection.sendall(_PART_HEADER.pack(len(part), offset))
        if descriptor is None:
            connection.sendall(part)
        else:
            socket.send_fds(connection, [b"\0"], [descriptor])


def _receive(connection: socket.socket) -> Any:
    """Receive a value from `_send`. Pickle is safe here, because both ends are our own code. Raises EOFError."""
    num_parts = int.from_bytes(_read(connection, 8))
    data, *buffers = (_read_part(connection) for _ in range(num_parts))
    return pickle.loads(data, buffers=buffers)


def _read_part(connection: socket.socket) -> bytearray | memoryview:
    size, offset = _PART_HEADER.unpack(_read(connection, _PART_HEADER.size))
    if offset < 0:
        return _read(connection, size)
    _, descriptors, *_ = socket.recv_fds(connection, 1, 1)
    if not descriptors:
        raise EOFError
    with os.fdopen(descriptors[0], "rb") as file:
        return map_file(file.fileno())[offset : offset + size]


def _read(connection: socket.socket, size: int) -> bytearray:
    data = bytearray(size)
    missing = memoryview(data)
    while missing:
        count = connection.recv_into(missing)
        if count == 0:
            raise EOFError
        missing = missing[count:]
    return data


if __name__ == "__main__":
    _run_child(socket.socket(fileno=int(sys.argv[1])))
