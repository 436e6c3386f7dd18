"""Let a command clean up when it is terminated or loses its terminal, as it does after Ctrl-C."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator

CLEANUP_TIMEOUT_S = 15.0
"""How long a command may clean up before it exits anyway. It exceeds the wait for an ssh connection to close."""


@contextlib.contextmanager
def exit_on_signals() -> Iterator[None]:
    """Raise SystemExit at SIGTERM and SIGHUP, with the code that a shell reports for the signal."""
    is_exiting = False

    def begin_exit(number: int, frame: object) -> None:
        nonlocal is_exiting
        # A closed terminal and timeout(1) may send their signal twice.
        if is_exiting:
            return
        is_exiting = True
        code = 128 + number
        deadline = threading.Timer(CLEANUP_TIMEOUT_S, os._exit, [code])
        deadline.daemon = True
        deadline.start()
        raise SystemExit(code)

    numbers = _list_fatal_signals()
    for number in numbers:
        signal.signal(number, begin_exit)
    try:
        yield
    finally:
        # The interpreter removes the temporary directories of other threads only at its exit.
        if not is_exiting:
            for number in numbers:
                signal.signal(number, signal.SIG_DFL)


def _list_fatal_signals() -> list[signal.Signals]:
    """Return those of SIGTERM and SIGHUP that would end this process, and that this thread can handle.

    Only the main thread can handle signals. One that is ignored, as under nohup, stays ignored.
    """
    if threading.current_thread() is not threading.main_thread():
        return []
    return [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL]
