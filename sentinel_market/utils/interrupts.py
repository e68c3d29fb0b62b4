"""Reliable delivery of Ctrl-C, and other signals that act like it."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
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
def interruptible() -> Iterator[None]:
    """Until the block ends, SIGTERM and a closed terminal act as Ctrl-C. Only the main thread may use this."""
    on_terminate = signal.signal(signal.SIGTERM, signal.default_int_handler)
    on_hangup = signal.getsignal(signal.SIGHUP)
    if on_hangup != signal.SIG_IGN:  # Under nohup the run goes on.
        signal.signal(signal.SIGHUP, _interrupt_once)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, on_terminate)
        signal.signal(signal.SIGHUP, on_hangup)


def _interrupt_once(*_: object) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The signal comes twice, from the shell and from the system.
    raise KeyboardInterrupt
