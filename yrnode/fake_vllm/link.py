"""Connections between the processes: JSON messages, one per line, over a stream socket."""

from __future__ import annotations

import json
import select
import socket
from typing import Any

Message = dict[str, Any]


class Link:
    """A blocking connection. If the other process is gone, it is `closed` and raises no exception."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.sock.setblocking(True)
        self.closed = False
        self._buffer = b""

    def fileno(self) -> int:
        return self.sock.fileno()

    def send(self, message: Message) -> None:
        if self.closed:
            return
        try:
            self.sock.sendall(json.dumps(message).encode() + b"\n")
        except OSError:
            self.closed = True

    def has_message(self) -> bool:
        """Return whether a message was read from the socket already."""
        return b"\n" in self._buffer

    def receive(self, timeout_s: float | None = None) -> Message | None:
        """Return the next message, or None if the connection is closed. Raises TimeoutError after `timeout_s`."""
        while not self.has_message():
            if self.closed:
                return None
            if timeout_s is not None and not select.select([self.sock], [], [], timeout_s)[0]:
                raise TimeoutError
            try:
                data = self.sock.recv(1 << 18)
            except OSError:
                data = b""
            self.closed = not data
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        message: Message = json.loads(line)
        return message

    def close(self) -> None:
        self.closed = True
        self.sock.close()
