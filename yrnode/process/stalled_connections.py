"""End the TCP connections of a process that still wait for a retransmission, so that it connects again at once.

TCP doubles the time between retransmissions: after a cut of 27 s, the next one follows at about 55 s. By then the
other datasystem workers have removed the node's worker from the ring, although the network has long been working.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket

from yrnode.process import process_table
from yrnode.process.pidfd import copy_descriptor, open_pidfd
from yrnode.process.process_table import ProcessInfo

MIN_RETRANSMISSIONS = 5
"""A connection with so many has not delivered anything for at least 6 s."""
_CAP_SYS_PTRACE = 1 << 19


def can_end_connections(status: str) -> bool:
    """Whether a daemon that runs as root in this container or on this host can. `status`: /proc/self/status."""
    allowed = re.search(r"^CapBnd:\s*([0-9a-f]+)$", status, re.MULTILINE)
    if allowed and not int(allowed[1], 16) & _CAP_SYS_PTRACE:
        return False
    pidfd = open_pidfd(os.getpid())
    if pidfd is None:
        return False
    try:
        os.close(copy_descriptor(pidfd, pidfd))
    except OSError:
        return False
    finally:
        os.close(pidfd)
    return True


def end_stalled_connections(process: ProcessInfo) -> int:
    """Return their number. 0 also if the kernel does not allow it."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        pidfd = open_pidfd(process.pid)
        if pidfd is None:
            return 0
        stack.callback(os.close, pidfd)
        directory = f"/proc/{process.pid}/fd"
        if process_table.is_running(process):
            return sum(_end_if_stalled(pidfd, directory, fd) for fd in os.listdir(directory))
    return 0


def _end_if_stalled(pidfd: int, directory: str, fd: str) -> bool:
    with contextlib.suppress(OSError):
        if os.readlink(f"{directory}/{fd}").startswith("socket:"):
            with socket.socket(fileno=copy_descriptor(pidfd, int(fd))) as connection:
                _, _, retransmissions = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)
                if retransmissions >= MIN_RETRANSMISSIONS:
                    connection.shutdown(socket.SHUT_RDWR)
                    return True
    return False
