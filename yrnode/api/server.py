"""Serves the read-only API on a TCP port, the control API on a Unix socket, and the peer API."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import logging
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web

from yrnode.api.control import create_control_app
from yrnode.api.peer_listener import PeerListener
from yrnode.api.rejected_requests import RateLimitFilter
from yrnode.api.request_limits import create_connection
from yrnode.api.routes import LIMITS, create_read_app
from yrnode.config.paths import MAX_SOCKET_PATH_BYTES
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import UsageError
from yrnode.model.event import EventType
from yrnode.model.message import Message
from yrnode.node import background
from yrnode.node.daemon.node_handle import NodeHandle
from yrnode.process.cleanup.ports import find_holder
from yrnode.process.paths import find_status
from yrnode.util import threads
from yrnode.util.failure_counts import FAILURES
from yrnode.util.scheduling import wait_turn

if TYPE_CHECKING:
    from yrnode.interface.control import LocationJson

log = logging.getLogger("yrnode.api")
_request_log = logging.getLogger("yrnode.api.requests")
_request_log.addFilter(RateLimitFilter())

SOCKET_CHECK_PERIOD_S = 1.0
PORT_RETRY_S = 1.0
REMOVE_TIMEOUT_S = 2.0
IDLE_TIMEOUT_S = 15.0
SHUTDOWN_TIMEOUT_S = 0.5

ConnectionFactory = Callable[[], asyncio.Protocol]


class ApiServer:
    """Serves `host`:`port` (0: any free port) and the Unix socket `path`.

    A port that is in use does not prevent the start, because any local user can occupy it. yrnode listens on it as
    soon as it is free."""

    def __init__(
        self, node: NodeHandle, host: str, port: int, path: Path, location: LocationJson | None = None
    ) -> None:
        self._node = node
        self._host = host
        self._path = path
        self._location = location
        self.port = port
        """The TCP port. After the start, this is never 0."""
        self._runners: list[web.AppRunner] = []
        self._servers: dict[str, asyncio.base_events.Server] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._inode: tuple[int, int] | None = None
        """The socket's, to recognize one that another process has put in its place."""

    async def start(self) -> None:
        """Listen on both addresses. UsageError if one of them can never be used; then neither is."""
        try:
            control = await self._create_factory(create_control_app(self._node, self._location))
            await self._open_control_socket(control)
            self._tasks.append(background.start_task("control socket", lambda: self._keep_control_socket(control)))
            reads = await self._create_factory(create_read_app(self._node))
            if not await self._open_port(reads):
                user = find_holder(self._host, self.port)
                message = Message(
                    "{}:{} is used by {}; no metrics and status page until it is free",
                    "{}:{} 被 {} 占用；端口释放之前没有指标和状态页",
                    self._host,
                    self.port,
                    user,
                )
                self._node.events.emit("yrnode", EventType.API_PORT_IN_USE, Cause(Reason.START_FAILED, message))
                self._tasks.append(background.start_task("api port", lambda: self._retry_port(reads), may_end=True))
        except BaseException:
            await self.close()
            raise

    async def serve_peers(self, app: web.Application, listener: PeerListener) -> None:
        """Also serve the peer API until `close`."""
        factory = await self._create_factory(app)
        self._tasks.append(background.start_task("peer api", lambda: listener.serve(factory)))

    async def close(self) -> None:
        """Stop listening, end open streams within about a second, and remove the socket."""
        await background.cancel_tasks(*self._tasks)
        for server in self._servers.values():
            server.close()
        for runner in self._runners:
            await runner.cleanup()
        await threads.wait_until_done(threads.POOL.submit(_remove_socket, self._path, self._inode), REMOVE_TIMEOUT_S)
        self._tasks = []
        self._servers = {}
        self._runners = []
        self._inode = None

    async def _create_factory(self, app: web.Application) -> ConnectionFactory:
        runner = web.AppRunner(
            app,
            access_log=None,
            logger=_request_log,
            keepalive_timeout=IDLE_TIMEOUT_S,
            lingering_time=1.0,
            shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        )
        self._runners.append(runner)
        await runner.setup()
        if runner.server is None:
            raise RuntimeError("the API has no server after its setup")
        server = runner.server
        busy = app[LIMITS].busy_connections
        return lambda: create_connection(server, busy)

    async def _open_control_socket(self, factory: ConnectionFactory) -> None:
        sock = await asyncio.to_thread(_bind_control_socket, self._path)
        inode = await asyncio.to_thread(_get_inode, self._path)
        try:
            server = await asyncio.get_running_loop().create_server(factory, sock=sock)
        except BaseException:
            sock.close()
            # Its existence would count as a working control socket.
            await asyncio.to_thread(_remove_socket, self._path, inode)
            raise
        if previous := self._servers.get("control"):
            previous.close()
        self._servers["control"] = server
        self._inode = inode

    async def _keep_control_socket(self, factory: ConnectionFactory) -> None:
        """Create the socket again if it is removed, for example with run_dir. Without it, no command works."""
        last_error = ""
        while True:
            await wait_turn(SOCKET_CHECK_PERIOD_S)
            try:
                if await asyncio.to_thread(_get_inode, self._path) is None:
                    with FAILURES.attempt("create its control socket", Exception):
                        await self._open_control_socket(factory)
                    log.warning("control socket %s was removed; created it again", self._path)
                last_error = ""
            except Exception as e:
                if str(e) != last_error:
                    log.warning("control socket %s was removed and cannot be created again: %s", self._path, e)
                last_error = str(e)

    async def _open_port(self, factory: ConnectionFactory) -> bool:
        if sock := bind_port(self._host, self.port):
            self.port = sock.getsockname()[1]
            self._servers["port"] = await asyncio.get_running_loop().create_server(factory, sock=sock)
        return sock is not None

    async def _retry_port(self, factory: ConnectionFactory) -> None:
        while "port" not in self._servers:
            await asyncio.sleep(PORT_RETRY_S)
            try:
                if not await self._open_port(factory):
                    FAILURES.add("listen on api.listen", f"{self._host}:{self.port} is in use")
            except (UsageError, OSError) as e:
                FAILURES.add("listen on api.listen", str(e))
        FAILURES.end("listen on api.listen")
        message = Message("{}:{} is free again", "{}:{} 已释放", self._host, self.port)
        self._node.events.emit("yrnode", EventType.API_LISTENING, Cause(Reason.RECOVERED, message))


def bind_port(host: str, port: int) -> socket.socket | None:
    """Return a listening socket, or None if another process listens on the port, perhaps only for a moment."""
    try:
        is_ipv6 = ipaddress.ip_address(host).version == 6
    except ValueError:
        raise UsageError(f"api.listen: {host} is not an IP address; use one such as 127.0.0.1") from None
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=128, dualstack_ipv6=is_ipv6)
    except ValueError as e:
        raise UsageError(f"api.listen: {host}:{port}: {e}") from None
    except OSError as e:
        if e.errno == errno.EADDRINUSE:
            return None
        reasons = {
            errno.EADDRNOTAVAIL: "this host does not have the address; use one of its own, or 127.0.0.1",
            errno.EACCES: "only root can use ports below 1024; use a higher one",
        }
        reason = reasons.get(e.errno or 0) or os.strerror(e.errno or 0)
        raise UsageError(f"api.listen: {host}:{port}: {reason}") from None


def _bind_control_socket(path: Path) -> socket.socket:
    if len(os.fsencode(path)) > MAX_SOCKET_PATH_BYTES:
        raise UsageError(f"run_dir: {path} is longer than {MAX_SOCKET_PATH_BYTES} bytes; use a shorter path")
    sock = socket.socket(socket.AF_UNIX)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        _remove_stale_socket(path)
        sock.bind(str(path))
        # Before it listens, so that no other user can connect.
        path.chmod(0o600)
    except OSError as e:
        sock.close()
        raise UsageError(f"run_dir: {path}: {e.strerror or e}") from None
    except BaseException:
        sock.close()
        raise
    return sock


def _remove_stale_socket(path: Path) -> None:
    """Remove an earlier daemon's socket. Raises UsageError if it is still in use, or if the file is not a socket."""
    if not path.exists() and not path.is_symlink():
        return
    if not path.is_socket():
        raise UsageError(f"{path} is not a socket of yrnode; move it away, or use another run_dir")
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(1.0)
        try:
            client.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
        except OSError:
            pass  # The process is busy, or does not accept this user.
    raise UsageError(f"another yrnode uses {path}; stop it, or use another run_dir")


def _get_inode(path: Path) -> tuple[int, int] | None:
    return (status.st_dev, status.st_ino) if (status := find_status(path)) else None


def _remove_socket(path: Path, inode: tuple[int, int] | None) -> None:
    """Remove the socket unless another one has taken its place."""
    if inode is not None and _get_inode(path) == inode:
        with contextlib.suppress(OSError):
            path.unlink()
