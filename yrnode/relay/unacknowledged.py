"""End the connections whose bytes the rank's host does not acknowledge, as on a path that drops large packets.

The host's kernel acknowledges bytes however busy the rank is. If the rank does not read them, the kernel closes its
window, and the sender then probes instead of retransmitting. `TCP_USER_TIMEOUT` would end that connection too.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Iterable

import aiohttp
from aiohttp.client_proto import ResponseHandler

CHECK_PERIOD_S = 2.0
MIN_RETRANSMISSIONS = 5
"""In a local network, that many in a row take about 6 s."""
MIN_SILENCE_MS = 5000
_TCP_INFO = struct.Struct("=2xB53xI")
"""`tcpi_retransmits` and `tcpi_last_ack_recv` of Linux's `struct tcp_info`."""
_DISCARD_ON_CLOSE = struct.pack("ii", 1, 0)


class UnacknowledgedError(aiohttp.ClientConnectionError):
    """The other host has stopped acknowledging the bytes of a request."""


class WatchedConnector(aiohttp.TCPConnector):
    def watch_acknowledgements(self) -> None:
        """From now on, end each request whose bytes are not acknowledged. One timer serves all connections."""
        asyncio.get_running_loop().call_later(CHECK_PERIOD_S, self.watch_acknowledgements)
        abort_unacknowledged(self._acquired)


def abort_unacknowledged(connections: Iterable[ResponseHandler]) -> None:
    for connection in list(connections):
        # A connection may have been closed already.
        with contextlib.suppress(OSError):
            sock = connection.transport and connection.transport.get_extra_info("socket")
            if sock and _is_unacknowledged(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)):
                # Otherwise the kernel would keep sending, and the rank might compute an abandoned request.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _DISCARD_ON_CLOSE)
                connection.set_exception(UnacknowledgedError())
                connection.abort()


def _is_unacknowledged(tcp_info: bytes) -> bool:
    retransmissions, silence_ms = _TCP_INFO.unpack(tcp_info)
    return bool(retransmissions >= MIN_RETRANSMISSIONS and silence_ms >= MIN_SILENCE_MS)
