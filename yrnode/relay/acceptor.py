"""Accept the connections of clients from the one socket that all processes of all instances share.

With a socket for each process, the kernel would reset the waiting connections of a process that ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
import ssl
import stat
from collections.abc import Callable

from yrnode.relay.connections import ConnectionTable
from yrnode.relay.entry import CLIENT_TIMEOUT_S
from yrnode.relay.progress import ProgressCounters
from yrnode.relay.protocol.messages import RelaySettings
from yrnode.relay.shared_loads import allocate_words

BACKLOG = 4096
"""How many connections of a burst wait in the kernel, unless `net.core.somaxconn` is lower."""
ACCEPTS_PER_ITERATION = 16
"""The most connections that one iteration of the event loop accepts, so that open streams keep flowing."""
GIVE_WAY_S = 0.005
"""How long a process leaves a new connection to one that has fewer, which may be busy or frozen."""
ERROR_PAUSE_S = 0.1
_STDIN = 0


class SharedListener:
    """The listening socket, and the number of connections of each process. Create it before the processes fork."""

    def __init__(self, settings: RelaySettings) -> None:
        self.is_inherited = bool(settings.instance) and stat.S_ISSOCK(os.fstat(_STDIN).st_mode)
        """Whether an earlier instance has created the socket, and may still be serving."""
        self.socket = _take_stdin() if self.is_inherited else _listen(settings)
        self.socket.setblocking(False)
        self.connections = allocate_words(settings.processes)


class Acceptor:
    """Accepts connections for one process, while no other one has fewer."""

    def __init__(
        self, listener: SharedListener, progress: ProgressCounters, table: ConnectionTable, number: int
    ) -> None:
        self.has_started = False
        self._listener = listener.socket
        self._connections = listener.connections
        self._progress = progress
        self._table = table
        self._number = number
        self._socket_class = _count_closes(progress.create_socket_class(number), listener.connections, number)
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[asyncio.Task[None], None] = {}
        """The connections that are being set up, oldest first."""
        self._pause: asyncio.TimerHandle | None = None

    @property
    def has_connections(self) -> bool:
        return self._connections[self._number] > 0

    @property
    def has_backlog(self) -> bool:
        return bool(select.select([self._listener], [], [], 0)[0])

    def start(self, create_protocol: Callable[[], asyncio.Protocol], tls: ssl.SSLContext | None) -> None:
        self.has_started = True
        self._create_protocol = create_protocol
        self._tls = tls
        self._loop.add_reader(self._listener, self._accept)

    def stop(self) -> None:
        """Close this process's copy of the socket. Waiting connections stay for the processes that have one."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._listener)
        self._listener.close()

    def _accept(self, *, has_given_way: bool = False) -> None:
        for _ in range(ACCEPTS_PER_ITERATION):
            if not has_given_way and self._connections[self._number] > min(self._connections):
                self._pause_for(GIVE_WAY_S)
                return
            try:
                plain, _ = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:
                # The process lacks descriptors or memory, and the socket would stay readable.
                self._pause_for(ERROR_PAUSE_S)
                return
            self._progress.add(self._number)
            self._connections[self._number] += 1
            self._begin_handshake(self._socket_class(fileno=plain.detach()))

    def _pause_for(self, seconds: float) -> None:
        self._loop.remove_reader(self._listener)
        self._pause = self._loop.call_later(seconds, self._resume)

    def _resume(self) -> None:
        self._loop.add_reader(self._listener, self._accept)
        self._accept(has_given_way=True)

    def _begin_handshake(self, connection: socket.socket) -> None:
        # Refusing the newest would let anyone lock clients out.
        if len(self._handshakes) >= self._table.max_handshakes:
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.cancel()
        task = self._loop.create_task(self._connect(connection))
        self._handshakes[task] = None
        task.add_done_callback(lambda _: self._handshakes.pop(task, None))

    async def _connect(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            await self._loop.connect_accepted_socket(self._create_protocol, connection, ssl=self._tls)


def _count_closes(base: type[socket.socket], connections: memoryview, number: int) -> type[socket.socket]:
    """Return a socket class that lowers the process's number of connections when it is closed."""

    def close(self: socket.socket) -> None:
        if self.fileno() >= 0:
            connections[number] -= 1
        base.close(self)

    return type("AcceptedSocket", (base,), {"__slots__": (), "close": close})


def _take_stdin() -> socket.socket:
    """Return stdin as a socket. Its descriptor is replaced, or it would keep the port open after `close`."""
    listener = socket.socket(fileno=os.dup(_STDIN))
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), _STDIN)
    return listener


def _listen(settings: RelaySettings) -> socket.socket:
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    listener = socket.create_server((settings.host, settings.port), family=family, backlog=BACKLOG)
    # The kernel then closes a connection whose client does not read.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, CLIENT_TIMEOUT_S * 1000)
    return listener
