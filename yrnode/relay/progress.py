"""Count the socket operations of each process, so that the daemon can distinguish a busy one from a hung one.

The counters are in shared memory. The first process, which has no clients, sends them to the daemon.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import socket
import struct
from collections.abc import Callable
from typing import Any


class ProgressCounters:
    """One counter of socket operations for each process. Create it before the processes fork."""

    def __init__(self, processes: int) -> None:
        self._counts = memoryview(mmap.mmap(-1, processes * struct.calcsize("Q"))).cast("Q")

    def add(self, process: int) -> None:
        self._counts[process] += 1

    def get_count(self, process: int) -> int:
        return self._counts[process]

    def answer_daemon(self, server: socket.socket, listener: socket.socket) -> None:
        """Send the counters to the next client of `server`, with the listener unless that is closed."""
        line = json.dumps(self._counts.tolist()).encode() + b"\n"
        with contextlib.suppress(OSError), server.accept()[0] as connection:
            socket.send_fds(connection, [line], [listener.fileno()] if listener.fileno() >= 0 else [])

    def create_socket_class(self, process: int) -> type[socket.socket]:
        """Return a socket class that counts each successful operation for the process, also in TLS handshakes."""
        counts = self._counts

        def count_calls(operation: Callable[..., Any]) -> Any:
            def call(*args: Any) -> Any:
                result = operation(*args)
                counts[process] += 1
                return result

            return call

        class CountingSocket(socket.socket):
            __slots__ = ()
            recv = count_calls(socket.socket.recv)
            recv_into = count_calls(socket.socket.recv_into)
            send = count_calls(socket.socket.send)
            sendmsg = count_calls(socket.socket.sendmsg)

        return CountingSocket
