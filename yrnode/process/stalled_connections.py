"""End the TCP connections of a process that deliver nothing, so that it connects again.

TCP doubles the time between retransmissions: after a cut of 27 s, the next one follows at about 55 s. By then the
other datasystem workers have removed the node's worker from the ring, although the network has long been working.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
from collections.abc import Callable, Collection

from yrnode.process import process_table
from yrnode.process.pidfd import copy_descriptor, use_pidfd
from yrnode.process.process_table import ProcessInfo

MIN_RETRANSMISSIONS = 5
"""A connection with so many has not delivered anything for at least 6 s."""
SILENCE_LIMIT_S = 5
_CAP_SYS_PTRACE = 1 << 19


def can_end_connections(status: str) -> bool:
    """Whether a daemon that runs as root in this container or on this host can. `status`: /proc/self/status."""
    allowed = re.search(r"^CapBnd:\s*([0-9a-f]+)$", status, re.MULTILINE)
    if allowed and not int(allowed[1], 16) & _CAP_SYS_PTRACE:
        return False
    with contextlib.suppress(OSError), use_pidfd(os.getpid()) as pidfd:
        if pidfd is not None:
            os.close(copy_descriptor(pidfd, pidfd))
            return True
    return False


def end_stalled_connections(process: ProcessInfo) -> int:
    """End those that still wait for a retransmission, and return their number."""
    return _change_connections(process, _end_if_stalled)


def limit_silence(process: ProcessInfo, ports: Collection[int]) -> int:
    """Let the kernel end a connection to one of these ports, also an idle one, when its peer has not answered for
    SILENCE_LIMIT_S. Return the number of connections that had no such limit yet."""

    def set_limit(connection: socket.socket) -> bool:
        limit_ms = SILENCE_LIMIT_S * 1000
        has_limit = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == limit_ms
        if has_limit or connection.getpeername()[1] not in ports:
            return False
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)
        return True

    return _change_connections(process, set_limit)


def _change_connections(process: ProcessInfo, change: Callable[[socket.socket], bool]) -> int:
    """Return how many were changed. 0 also if the kernel does not allow it."""
    with contextlib.suppress(OSError), use_pidfd(process.pid) as pidfd:
        directory = f"/proc/{process.pid}/fd"
        if pidfd is not None and process_table.is_running(process):
            return sum(_change_connection(pidfd, directory, fd, change) for fd in os.listdir(directory))
    return 0


def _change_connection(pidfd: int, directory: str, fd: str, change: Callable[[socket.socket], bool]) -> bool:
    with contextlib.suppress(OSError):
        if os.readlink(f"{directory}/{fd}").startswith("socket:"):
            with socket.socket(fileno=copy_descriptor(pidfd, int(fd))) as connection:
                return change(connection)
    return False


def _end_if_stalled(connection: socket.socket) -> bool:
    _, _, retransmissions = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)
    if retransmissions < MIN_RETRANSMISSIONS:
        return False
    connection.shutdown(socket.SHUT_RDWR)
    return True
