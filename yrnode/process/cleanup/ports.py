"""Find out whether a port can be used, and if not, which process uses it."""

from __future__ import annotations

import asyncio
import errno
import random
import socket
import time
from collections.abc import Collection
from dataclasses import dataclass

import psutil

from yrnode.model.message import Message
from yrnode.process.paths import read_text
from yrnode.process.process_table import describe_process

EXIT_TIMEOUT_S = 5.0
CHOSEN_PORTS = range(15000, 65000)
"""Where yrnode looks for a free port."""
_CLOSED_STATES = (psutil.CONN_TIME_WAIT, psutil.CONN_FIN_WAIT2)
_ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104  compared with, never bound


@dataclass(frozen=True)
class PortHolder:
    """The process or connection that has a port.

    `pid`: None if it is not known. `peer`: the other end, if a connection has the port and nothing listens.
    """

    pid: int | None = None
    peer: str = ""
    is_closed: bool = False

    def __str__(self) -> str:
        if self.is_closed:
            return Message(
                "a closed connection to {}, which the kernel keeps for about a minute",
                "到 {} 的已关闭连接（内核会保留约 1 分钟）",
                self.peer,
            )
        return describe_process(self.pid) + (
            Message(" for its connection to {}", "（用于到 {} 的连接）", self.peer) if self.peer else ""
        )


@dataclass(frozen=True)
class PortConflict:
    """Why a port cannot be used."""

    port: int
    error: OSError
    holder: PortHolder = PortHolder()

    @property
    def pid(self) -> int | None:
        return self.holder.pid

    def format_advice(self, key: str) -> str:
        """Return how to resolve the conflict. `key`: where the cluster file sets the port."""
        if not self.in_use:
            return Message("change {}", "请修改 {}", key)
        if self.holder.peer:
            return Message(
                "to keep clients off this port, add {} to the sysctl net.ipv4.ip_local_reserved_ports",
                "为避免客户端占用该端口，请将 {} 加入 sysctl net.ipv4.ip_local_reserved_ports",
                self.port,
            )
        return Message("stop that process, or change {}", "请停止该进程，或修改 {}", key)

    @property
    def in_use(self) -> bool:
        """Whether another socket has the port.

        Otherwise the address or the port itself is wrong, for example because the host does not have the address.
        """
        return self.error.errno == errno.EADDRINUSE

    def __str__(self) -> str:
        """Describe the conflict as a predicate: "is in use by pid 4711 (python3 server.py)"."""
        if self.in_use:
            return Message("is in use by {}", "被 {} 占用", self.holder)
        return Message("cannot be used: {}", "无法使用：{}", self.error.strerror or self.error)


def find_port_conflict(host: str, port: int) -> PortConflict | None:
    """Return why the port cannot be bound, or None if it can."""
    error = _try_port(host, port)
    if error is None:
        return None
    return PortConflict(port, error, find_holder(host, port) if error.errno == errno.EADDRINUSE else PortHolder())


def _try_port(host: str, port: int) -> OSError | None:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as s:
        # As servers do: closed connections in TIME_WAIT do not matter.
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            s.bind((host, port))
            s.listen(1)
        except OSError as e:
            return e
    return None


async def wait_for_port(host: str, port: int) -> PortConflict | None:
    """Return the conflict on a port, but wait for a while if its holder is not known.

    A process that is exiting still has its sockets, but no longer shows them.
    """
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while True:
        conflict = await asyncio.to_thread(find_port_conflict, host, port)
        if conflict is None or not conflict.in_use or conflict.holder != PortHolder() or time.monotonic() >= deadline:
            return conflict
        await asyncio.sleep(0.1)


def find_holder(host: str, port: int) -> PortHolder:
    """Return the listener on this address or on all addresses, or else a connection with this local port."""
    try:
        connections = psutil.net_connections("tcp")
    except psutil.Error:
        return PortHolder()
    sockets = [s for s in connections if s.laddr and s.laddr.port == port and do_addresses_overlap(host, s.laddr.ip)]
    found = min(sockets, key=lambda s: (s.status != psutil.CONN_LISTEN, not s.pid), default=None)
    if found is None:
        return PortHolder()
    peer = f"{found.raddr.ip}:{found.raddr.port}" if found.raddr else ""
    return PortHolder(found.pid, peer, not found.pid and found.status in _CLOSED_STATES)


def do_addresses_overlap(host: str, other: str) -> bool:
    # Several nodes on one host use the same ports, each on its own address.
    return host in _ALL_ADDRESSES or other.removeprefix("::ffff:") in (host, *_ALL_ADDRESSES)


def find_free_port(host: str, claimed: Collection[int] = ()) -> int:
    """Return a port that can be bound now and is not `claimed`.

    If possible, it is one that the kernel does not give to clients. Raises OSError if there is none.
    """
    low, high = read_ephemeral_range()
    for is_ephemeral in (False, True):
        candidates = [p for p in CHOSEN_PORTS if (low <= p <= high) == is_ephemeral and p not in claimed]
        for port in random.sample(candidates, min(200, len(candidates))):
            if _try_port(host, port) is None:
                return port
    raise OSError(errno.EADDRNOTAVAIL, f"no free port on {host}")


def read_ephemeral_range() -> tuple[int, int]:
    """Return the ports that the kernel gives to clients."""
    low, high = (read_text("/proc/sys/net/ipv4/ip_local_port_range") or "32768 60999").split()
    return int(low), int(high)
