"""Accepts the connections of the peer API: TLS with the certificates of `etcd.tls`, on the node's own address.

The API is optional, so neither a port that is in use nor an unusable certificate stops the daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable

from yrnode.config.cluster import Cluster
from yrnode.config.ports import find_peer_port
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.message import Message
from yrnode.node import background
from yrnode.store.credentials import ReloadingContext
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import FAILURES

PORT_RETRY_S = 1.0
MAX_HANDSHAKES = 32
"""Connections that are not authenticated yet. One more ends the oldest."""
HANDSHAKE_TIMEOUT_S = 10.0
ACCEPT_PAUSE_S = 0.02
"""Any host can begin a handshake, which takes time of the event loop."""


class PeerListener:
    """Listens on the peer port. `get_cluster` returns the cluster that this node runs."""

    def __init__(
        self, node: str, get_cluster: Callable[[], Cluster], context: ReloadingContext, events: EventLog
    ) -> None:
        self._node = node
        self._get_cluster = get_cluster
        self._context = context
        self._events = events
        self._handshakes: list[asyncio.Task[None]] = []

    async def serve(self, factory: Callable[[], asyncio.Protocol]) -> None:
        """Run until it is cancelled. A protocol of `factory` gets only connections with a certificate of the CA."""
        with await self._wait_for_port() as listener:
            listener.setblocking(False)
            try:
                while True:
                    with contextlib.suppress(OSError):
                        await self._accept(listener, factory)
                    await asyncio.sleep(ACCEPT_PAUSE_S)
            finally:
                await background.cancel_tasks(*self._handshakes)

    async def _wait_for_port(self) -> socket.socket:
        was_in_use = False
        while True:
            cluster = self._get_cluster()
            if self._node in cluster.nodes and (port := find_peer_port(cluster, self._node)):
                host = cluster.nodes[self._node].address
                try:
                    with FAILURES.attempt("listen on api.peer_port", OSError):
                        listener = socket.create_server((host, port))
                except OSError as e:
                    if e.errno == errno.EADDRINUSE and not was_in_use:
                        was_in_use = True
                        effect = Message(
                            "logs, collect and verify on other nodes cannot reach this one until it is free",
                            "端口释放之前，其他节点上的 logs、collect 和 verify 无法访问本节点",
                        )
                        cause = Cause(
                            Reason.START_FAILED,
                            Message(
                                "{}:{} (api.peer_port) is in use; {}",
                                "{}:{}（api.peer_port）已被占用；{}",
                                host,
                                port,
                                effect,
                            ),
                        )
                        self._events.emit("yrnode", EventType.API_PORT_IN_USE, cause)
                else:
                    if was_in_use:
                        cause = Cause(Reason.RECOVERED, Message("{}:{} is free again", "{}:{} 已释放", host, port))
                        self._events.emit("yrnode", EventType.API_LISTENING, cause)
                    return listener
            await asyncio.sleep(PORT_RETRY_S)

    async def _accept(self, listener: socket.socket, factory: Callable[[], asyncio.Protocol]) -> None:
        connection, _ = await asyncio.get_running_loop().sock_accept(listener)
        try:
            await self._context.reload()
        except BaseException:
            connection.close()
            raise
        self._handshakes = [task for task in self._handshakes if not task.done()]
        if len(self._handshakes) >= MAX_HANDSHAKES:
            self._handshakes.pop(0).cancel()
        self._handshakes.append(background.start_once("peer handshake", self._shake_hands(connection, factory)))

    async def _shake_hands(self, connection: socket.socket, factory: Callable[[], asyncio.Protocol]) -> None:
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().connect_accepted_socket(
                factory, connection, ssl=self._context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
            )
