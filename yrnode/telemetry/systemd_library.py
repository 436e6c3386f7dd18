"""Send to the journal and to systemd through systemd-python, where it is installed.

Its calls wait for a receiver that does not read, and hold Python's global lock meanwhile, so a thread would not help.
It is therefore only called while the receiver has room. Another sender may still take that room, so a timer
interrupts the call. Whatever it has not sent is left to yrnode's own code, which never waits.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import threading
from collections.abc import Callable, Mapping

JOURNAL_SOCKET = "/run/systemd/journal/socket"
MAX_WAIT_S = 0.005


class SystemdLibrary:
    """Sends through systemd-python, once `load` has found it. Each `send_` method returns whether it has sent."""

    def __init__(self) -> None:
        self._notify: Callable[..., object] | None = None
        self._sendv: Callable[..., object] | None = None

    def load(self) -> None:
        """Call it on the main thread, before the event loop runs. From then on, SIGALRM belongs to this module."""
        if "NOTIFY_SOCKET" not in os.environ and "JOURNAL_STREAM" not in os.environ:
            return
        try:
            from systemd.daemon import notify
            from systemd.journal import sendv
        except ImportError:
            return
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
        self._notify = notify
        self._sendv = sendv

    def send_notification(self, address: str, message: bytes) -> bool:
        """Send a message to systemd, whose NOTIFY_SOCKET has this `address`. Return whether it was sent."""
        return self._notify is not None and _call_without_waiting(address, self._notify, message.decode())

    def send_record(self, address: str, fields: Mapping[str, str]) -> bool:
        if self._sendv is None or address != JOURNAL_SOCKET:
            return False
        entries = (f"{name}={value}".encode("utf-8", "backslashreplace") for name, value in fields.items())
        return _call_without_waiting(address, self._sendv, *entries)


LIBRARY = SystemdLibrary()


def _call_without_waiting(address: str, send: Callable[..., object], *arguments: str | bytes) -> bool:
    # The signal of the timer goes to the main thread.
    if threading.current_thread() is not threading.main_thread():
        return False
    try:
        if not _has_room(address):
            return False
        # The timer repeats, because it may expire before the call begins to wait.
        signal.setitimer(signal.ITIMER_REAL, MAX_WAIT_S, MAX_WAIT_S)
        send(*arguments)
    except (OSError, ValueError):
        return False
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
    return True


def _has_room(address: str) -> bool:
    """Whether the socket takes a datagram without blocking.

    Raises OSError without a receiver, for which the library would report success.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        probe.connect(address)
        poll = select.poll()
        poll.register(probe, select.POLLOUT)
        return bool(poll.poll(0))
