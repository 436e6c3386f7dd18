"""Run each node in its own network namespace, connected by a bridge in another namespace.

The host's network is not affected. The namespaces are deleted when the processes that hold them exit.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence

import pytest

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import ClusterFile
from tests.support.node import RunningNode
from tests.support.waiting import scale
from yrnode.cli.client import UnixConnection
from yrnode.config.paths import CONTROL_SOCKET

_TOOLS = ("ip", "bridge", "nsenter", "unshare")


def address(i: int) -> str:
    return f"10.77.0.{i + 1}"


def get_mac(name: str) -> str:
    return "02:" + hashlib.sha256(name.encode()).digest()[:5].hex(":")


def _set_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


class Namespace:
    """Held open by a process that only sleeps."""

    def __init__(self, of_pid: str = "") -> None:
        """A new one, or that of a process."""
        # cat echoes a line when it is inside, and ends with this process
        argv = [*(("nsenter", "-t", of_pid) if of_pid else ("unshare",)), "--net", "--", "cat"]
        self._holder = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        assert self._holder.stdin
        assert self._holder.stdout
        self._holder.stdin.write(b"in\n")
        self._holder.stdin.flush()
        assert self._holder.stdout.readline() == b"in\n"
        self.pid = self._holder.pid
        self.prefix = ("nsenter", f"--net=/proc/{self.pid}/ns/net", "--")

    def run(self, *words: str) -> None:
        subprocess.run([*self.prefix, *words], check=True, capture_output=True, timeout=scale(10))

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Sockets and processes that this thread creates meanwhile belong to the namespace."""
        with open("/proc/thread-self/ns/net") as outside, open(f"/proc/{self.pid}/ns/net") as inside:
            _set_namespace(inside.fileno())
            try:
                yield
            finally:
                _set_namespace(outside.fileno())

    def close(self) -> None:
        self._holder.communicate(timeout=scale(10))


class Switch:
    """A bridge with one port for each of `names`. A port can drop all packets, like a failed switch."""

    def __init__(self, names: Sequence[str]) -> None:
        self._middle = Namespace()
        self.nodes: dict[str, Namespace] = {}
        self._middle.run("ip", "link", "add", "br0", "type", "bridge", "stp_state", "0", "forward_delay", "0")
        self._middle.run("ip", "link", "set", "br0", "up")
        for i, name in enumerate(names):
            self.add_host(name, address(i))

    def add_host(self, name: str, host_address: str, of_pid: str = "", nic: str = "eth0") -> Namespace:
        """`of_pid`: a process of an existing host, which gets a further interface."""
        host = self.nodes[name] = Namespace(of_pid)
        self._middle.run("ip", "link", "add", name, "type", "veth", "peer", "name", nic, "netns", str(host.pid))
        self._middle.run("ip", "link", "set", name, "master", "br0", "up")
        host.run("ip", "link", "set", "lo", "up")
        host.run("ip", "address", "add", f"{host_address}/24", "dev", nic)
        host.run("ip", "link", "set", nic, "address", get_mac(name), "up")
        return host

    def reset_host(self, name: str, host_address: str) -> Namespace:
        """Give a host the network of a new boot: without its sockets, and without addresses that it has added."""
        self.remove_host(name)
        return self.add_host(name, host_address)

    def remove_host(self, name: str) -> None:
        self._middle.run("ip", "link", "delete", name)
        self.nodes.pop(name).close()

    def cut(self, name: str) -> None:
        """From here on every packet from and to the node is lost; its link stays up."""
        self._middle.run("bridge", "link", "set", "dev", name, "state", "0")

    def mend(self, name: str) -> None:
        self._middle.run("bridge", "link", "set", "dev", name, "state", "3")

    def close(self) -> None:
        for namespace in (*self.nodes.values(), self._middle):
            namespace.close()


class NetNode(RunningNode):
    """A node in its namespace. Requests use its control socket, which an interrupted network does not affect."""

    namespace: Namespace

    def start(self, env: dict[str, str] | None = None, prefix: Sequence[str] = ()) -> None:
        super().start(env, (*self.namespace.prefix, *prefix))

    def get(self, path: str) -> tuple[int, str]:
        connection = UnixConnection(self.dir / self.name / "run" / CONTROL_SOCKET, 5.0)
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except OSError:
            return 0, ""
        finally:
            connection.close()


def require_namespaces() -> None:
    missing = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if os.geteuid() != 0 or missing:
        pytest.skip(f"network namespaces need root and {', '.join(missing or _TOOLS)}")


class NetCluster(RunningCluster):
    """`file` has this module's `address` for each node. Skips the test where namespaces cannot be made."""

    def __init__(self, file: ClusterFile | str, names: Sequence[str], kind: Callable[..., NetNode] = NetNode) -> None:
        require_namespaces()
        super().__init__(file, names, kind)
        self.switch = Switch(names)
        for name in names:
            self[name].namespace = self.switch.nodes[name]

    def close(self) -> None:
        super().close()
        self.switch.close()
