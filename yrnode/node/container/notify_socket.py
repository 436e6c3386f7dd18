"""Receive the messages that the daemon sends to systemd otherwise, such as READY=1 and WATCHDOG=1 (see
sd_notify(3))."""

from __future__ import annotations

import contextlib
import socket
import struct

_MAX_MESSAGE_BYTES = 4096
_MAX_MESSAGES = 100
"""Per call: a sender that never pauses must not keep the init process busy."""
_CREDENTIALS = struct.Struct("3i")


class NotifySocket:
    """A datagram socket in the abstract namespace, which needs no directory and ends with its process.

    If the container uses the host's network, any process of the host can send to it. The kernel adds the sender's pid
    to each message, so only the daemon's are read.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        # The kernel chooses a free name.
        self._socket.bind("")

    @property
    def address(self) -> str:
        """The value of NOTIFY_SOCKET."""
        name: bytes = self._socket.getsockname()
        return "@" + name[1:].decode("ascii")

    def read_messages(self, pid: int) -> set[str]:
        """The lines that this process has sent since the last call, such as `{"WATCHDOG=1"}`. Does not wait."""
        lines: set[str] = set()
        for _ in range(_MAX_MESSAGES):
            try:
                data, ancillary, _, _ = self._socket.recvmsg(_MAX_MESSAGE_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
            except OSError:
                break
            for level, kind, credentials in ancillary:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS):
                    with contextlib.suppress(struct.error):
                        if _CREDENTIALS.unpack(credentials)[0] == pid:
                            lines.update(data.decode("utf-8", "replace").split("\n"))
        return lines

    def close(self) -> None:
        self._socket.close()
