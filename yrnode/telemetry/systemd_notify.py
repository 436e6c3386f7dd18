"""Notify systemd of the daemon's state, as in sd_notify(3). Without systemd, nothing is sent."""

from __future__ import annotations

import os
import socket

from yrnode.telemetry.systemd_library import LIBRARY

MAX_STATUS_LENGTH = 300
"""Characters of STATUS=, which `systemctl status` shows on one line."""


def send_notification(**fields: str) -> bool:
    """Send fields such as `READY="1"`. Return whether they were sent. Never raises or blocks."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return False
    if address[0] == "@":
        address = "\0" + address[1:]
    text = "\n".join(f"{name}={' '.join(value.split())}" for name, value in fields.items())
    message = text.encode("utf-8", "replace")
    if LIBRARY.send_notification(address, message):
        return True
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK) as s:
            s.sendto(message, address)
    except OSError:
        return False
    return True


def get_watchdog_s() -> float | None:
    """Return the interval in seconds within which systemd expects `WATCHDOG=1`, None without a watchdog."""
    try:
        if int(os.environ.get("WATCHDOG_PID", os.getpid())) != os.getpid():
            return None
        return int(os.environ.get("WATCHDOG_USEC", "0")) / 1e6 or None
    except ValueError:
        return None


class SystemdNotifier:
    """Sends only what has changed since the last notification that was sent."""

    def __init__(self) -> None:
        self._reconcile_count = 0
        self._status = ""
        self._stopping = False

    def send_changes(self, reconcile_count: int, status: str, stop_timeout_s: float | None = None) -> bool:
        """Return whether systemd has been notified that the daemon is ready, which it is after its first reconcile.

        Only a higher `reconcile_count` resets the watchdog. `stop_timeout_s`: while the daemon is shutting down, the
        time that it may still need.
        """
        if len(status) > MAX_STATUS_LENGTH:
            status = status[:MAX_STATUS_LENGTH] + "…"
        fields = {}
        has_reconciled = reconcile_count > self._reconcile_count
        if has_reconciled:
            fields = {"WATCHDOG": "1"} if self._reconcile_count else {"READY": "1", "WATCHDOG": "1"}
        if status != self._status:
            fields["STATUS"] = status
        if stop_timeout_s is not None:
            if not self._stopping:
                fields["STOPPING"] = "1"
            if stop_timeout_s > 0 and has_reconciled:
                fields["EXTEND_TIMEOUT_USEC"] = str(int(stop_timeout_s * 1e6))
        if fields and send_notification(**fields):
            self._reconcile_count = reconcile_count
            self._status = status
            self._stopping = self._stopping or stop_timeout_s is not None
        return self._reconcile_count > 0
