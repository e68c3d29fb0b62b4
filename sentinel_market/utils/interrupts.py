"""Reliable delivery of Ctrl-C, and other signals that act like it."""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

_DELAY_SECONDS: Final = 0.05


def repeat_lost_interrupts() -> None:
    """Send the signal again whenever Python drops a KeyboardInterrupt.

    Python drops every exception of a finalizer, such as `__del__`. If Ctrl-C arrives while one runs, the program would
    print a traceback and keep running.
    """
    report_error = sys.unraisablehook

    def hook(unraisable: sys.UnraisableHookArgs) -> None:
        if not issubclass(unraisable.exc_type, KeyboardInterrupt):
            report_error(unraisable)
            return
        # A background process ignores SIGINT. Then the interrupt has come from the handler of SIGTERM or SIGHUP.
        ignores_sigint = signal.getsignal(signal.SIGINT) == signal.SIG_IGN
        stop_signal = signal.SIGTERM if ignores_sigint else signal.SIGINT
        # The signal must arrive after this hook has returned, because the hook's exceptions are dropped too.
        timer = threading.Timer(_DELAY_SECONDS, os.kill, (os.getpid(), stop_signal))
        timer.daemon = True
        timer.start()

    sys.unraisablehook = hook


@contextmanager
def interruptible(*, resend: bool = False) -> Iterator[None]:
    """Until the block ends, SIGTERM and a closed terminal act as Ctrl-C.

    Python runs signal handlers only in the main thread, so this does nothing in any other.

    Args:
        resend: After the block has cleaned up, pass the signal on to its earlier handler. By default that ends the
            process. A library needs this, because the signal was meant for the program that has called it.
    """
    earlier_handlers = {}
    if threading.current_thread() is threading.main_thread():
        for stop_signal in (signal.SIGTERM, signal.SIGHUP):
            handler = signal.getsignal(stop_signal)
            # An ignored signal stays ignored, as under nohup. None means a C handler, which could not be restored.
            if handler not in (signal.SIG_IGN, None):
                earlier_handlers[int(stop_signal)] = handler
    received: list[int] = []

    def interrupt(number: int, _: object) -> None:
        received.append(number)
        if number == signal.SIGHUP:  # It comes twice, from the shell and from the system.
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
        if not _is_handling_interrupt():  # Schedulers repeat SIGTERM, which must not abort the cleanup.
            raise KeyboardInterrupt

    def restore_handlers() -> None:
        while earlier_handlers:
            signal.signal(*earlier_handlers.popitem())

    # A forked child, such as a worker of a user's pool, has nothing to save. With a handler in Python, `terminate`
    # could not end it while it is stuck in C code. The hook cannot be removed, but does nothing after the block.
    os.register_at_fork(after_in_child=restore_handlers)
    try:
        for number in earlier_handlers:
            signal.signal(number, interrupt)
        yield
    finally:
        restore_handlers()
        if resend and received:
            with suppress(OSError):  # The terminal may be gone.
                sys.stdout.flush()
            signal.raise_signal(received[0])


def _is_handling_interrupt() -> bool:
    error = sys.exception()
    while error is not None and not isinstance(error, KeyboardInterrupt):
        error = error.__context__
    return error is not None
