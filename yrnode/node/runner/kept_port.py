"""Keep a relay's listening socket, so that connections wait for the next instance instead of being refused.

The relay sends the socket over a Unix connection, and the message is never taken from it. The kernel then keeps the
socket open, but no tool names the daemon as the process that has the port, and that includes yrnode's own checks.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from yrnode.model.spec import ComponentSpec, RequiredPort
from yrnode.relay.protocol.messages import PROGRESS_SOCKET

FETCH_TIMEOUT_S = 5.0
KEEP_S = 15.0
"""How long connections wait for a relay that has failed. A load balancer must learn of one that does not return."""


class KeptPort:
    def __init__(self) -> None:
        self._connection: socket.socket | None = None
        self._ports: tuple[RequiredPort, ...] = ()
        self._expiry: asyncio.TimerHandle | None = None

    def fits(self, spec: ComponentSpec) -> bool:
        """Whether a socket is kept that an instance with this spec can take."""
        return self._connection is not None and spec.instances_dir is not None and spec.required_ports == self._ports

    async def fetch(self, spec: ComponentSpec, socket_dir: Path) -> bool:
        """Ask an instance for its socket, and return whether it has sent one."""
        connection = await asyncio.to_thread(_request_socket, socket_dir / PROGRESS_SOCKET)
        if connection is not None:
            self.release()
            self._connection, self._ports = connection, spec.required_ports
        return connection is not None

    @contextlib.contextmanager
    def open_stdin(self, spec: ComponentSpec) -> Iterator[int]:
        """Provide the stdin for a new instance: the socket if it fits. Any other socket is released."""
        descriptor = _peek_descriptor(self._connection) if self._connection and self.fits(spec) else None
        if descriptor is None:
            self.release()
        try:
            yield subprocess.DEVNULL if descriptor is None else descriptor
        finally:
            if descriptor is not None:
                os.close(descriptor)

    def release_later(self) -> None:
        """Release the socket after `KEEP_S`, unless it is fetched from a new instance before."""
        if self._connection is not None and self._expiry is None:
            self._expiry = asyncio.get_running_loop().call_later(KEEP_S, self.release)

    def release(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        if self._connection is not None:
            self._connection.close()
        self._connection = self._expiry = None


def _request_socket(path: Path) -> socket.socket | None:
    """Return a connection whose first message has the socket."""
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(FETCH_TIMEOUT_S)
    with contextlib.suppress(OSError):
        connection.connect(str(path))
        if (descriptor := _peek_descriptor(connection)) is not None:
            os.close(descriptor)
            return connection
    connection.close()
    return None


def _peek_descriptor(connection: socket.socket) -> int | None:
    """Return a new copy of the descriptor in the first message. `socket.recv_fds` would ignore the flags."""
    descriptors = array.array("i")
    flags = socket.MSG_PEEK | socket.MSG_CMSG_CLOEXEC
    _, attached, _, _ = connection.recvmsg(1, socket.CMSG_LEN(descriptors.itemsize), flags)
    for _, _, data in attached:
        descriptors.frombytes(data)
    return descriptors[0] if descriptors else None
