"""A fork server, whose children share the libraries that it has imported, and end when its owner does.

The *owner* is the process that has started the server. Their socket closes however the owner ends, also after kill -9.
Unlike PR_SET_PDEATHSIG, this works on every Unix and from every thread. The fork server of `multiprocessing` does not
fit, because it runs the user's script again in each child.
"""

import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe, wait
from multiprocessing.reduction import recv_handle, send_handle
from pathlib import Path
from typing import IO, Any, Final

STOP_SECONDS: Final = 10.0
"""At the end, a child has this long between SIGTERM and SIGKILL."""


class ForkServer:
    """The owner's end of a fork server. It is thread-safe, and its methods raise OSError if the server has died.

    Args:
        environment: The environment of its interpreter.
        output: The file for all output. By default, only stderr is shown.
        cwd: The working directory of its interpreter.
    """

    def __init__(
        self, environment: Mapping[str, str], *, output: IO[bytes] | None = None, cwd: Path | None = None
    ) -> None:
        self._lock = threading.Lock()
        self._requests, server_end = Pipe()
        with server_end:
            self.process = subprocess.Popen(
                # With -P, a user's file such as worker.py hides no package.
                [sys.executable, "-P", "-u", "-m", __name__, str(server_end.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=output or subprocess.DEVNULL,
                stderr=output,
                cwd=cwd,
                env=environment,
                pass_fds=[server_end.fileno()],
                start_new_session=True,  # Ctrl-C reaches only the owner, which then stops everything in order.
            )

    def preload(self, function: Callable[[], object]) -> None:
        """Call a picklable function in the server, before any later fork. This does not wait for it."""
        with self._lock:
            self._requests.send((function, False))

    def fork(self, function: Callable[[socket.socket], object]) -> tuple[socket.socket, Connection]:
        """Call a picklable function in a new child, in a process group of its own. This does not wait for it.

        Returns:
            A socket whose other end is the function's argument, and a pipe that yields the child's process id and then
            its exit code. Death by signal N gives -N.
        """
        connection, child_end = socket.socketpair()
        status, server_end = Pipe()
        with self._lock, child_end, server_end:
            self._requests.send((function, True))
            for end in (child_end, server_end):
                send_handle(self._requests, end.fileno(), None)
        return connection, status

    def close(self) -> None:
        """Stop all children and the server, and wait until they are gone."""
        self._requests.close()
        self.process.wait()


class ForkedServer(ForkServer):
    """A fork server that is a fork of this process, and so has its modules. This process must have one thread."""

    process: Any  # Only `wait` is called.

    def __init__(self) -> None:
        import psutil

        self._lock = threading.Lock()
        self._requests, server_end = Pipe()
        with server_end:
            pid = os.fork()
            if pid != 0:
                self.process = psutil.Process(pid)
                return
            try:
                self._requests.close()
                os.setsid()
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, 0)
                os.dup2(null, 1)
                _serve(server_end)
            finally:
                os._exit(1)


def _serve(requests: Connection) -> None:
    """Serve requests until the owner is gone, and then exit. Only children return, at the end of their function."""
    # A service manager sends SIGTERM to all processes at once. The server must survive it, because the owner stops the
    # children through the server.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    wakeup, alarm = socket.socketpair()
    alarm.setblocking(False)
    signal.set_wakeup_fd(alarm.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)  # Only a signal with a handler wakes the loop up.
    children: dict[int, Connection] = {}
    try:
        while True:
            if wakeup in wait([requests, wakeup]):
                wakeup.recv(4096)
                _reap(children)
                continue
            function, in_child = requests.recv()
            if not in_child:
                function()
                continue
            connection = socket.socket(fileno=recv_handle(requests))
            status = Connection(recv_handle(requests))
            gc.freeze()  # Otherwise each child's garbage collector would write to the shared pages, and so copy them.
            with suppress(OSError):  # A failed fork only closes its own sockets, so the other children live on.
                pid = os.fork()
                if pid == 0:
                    break
                children[pid] = status
                status.send(pid)
            connection.close()
            del status  # After a failed fork, this closes the pipe. Otherwise `children` keeps it open.
    except Exception as error:  # noqa: BLE001 (the children must end in any case)
        if not isinstance(error, EOFError):
            sys.excepthook(*sys.exc_info())
        _stop(children)
        os._exit(0)  # An orderly exit of torch takes a second, and this process has nothing to save.

    # Only a new child gets here.
    os.setsid()
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    wakeup.close()
    alarm.close()
    for inherited in (requests, status, *children.values()):
        inherited.close()
    connection.set_inheritable(False)
    function(connection)


def _reap(children: dict[int, Connection]) -> None:
    """Remove the children that have ended, kill their process groups, and send their exit codes."""
    for pid in list(children):
        ended, wait_status = os.waitpid(pid, os.WNOHANG)
        if ended:
            with suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
            with children.pop(pid) as status, suppress(OSError):
                status.send(os.waitstatus_to_exitcode(wait_status))


def _stop(children: dict[int, Connection]) -> None:
    for stop_signal in (signal.SIGTERM, signal.SIGKILL):
        for pid in children:
            os.kill(pid, stop_signal)
        deadline = time.monotonic() + STOP_SECONDS
        while children and time.monotonic() < deadline:
            time.sleep(0.02)
            _reap(children)


if __name__ == "__main__":
    _serve(Connection(int(sys.argv[1])))
