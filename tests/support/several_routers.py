"""Machines with real keepalived and two routers behind one address, and a client on another host.

n0: router, blue
n1: router
n2: etcd, green
"""

from __future__ import annotations

import contextlib
import shutil
import socket
from collections.abc import Callable, Iterator

import pytest

from tests.incidents.machines import Machine, MachineCluster
from tests.support import netns
from tests.support.cluster_file import NO_PROBES, Changes, ClusterFile, cluster_file, fake_group
from tests.support.etcd import PARTS
from tests.support.revisions import read_file, run_command
from tests.support.routed_node import FAKE_PROXY
from tests.support.steady_client import SteadyClient

NODES = ("n0", "n1", "n2")
ADDRESS, PORT = "10.77.0.100", 21020
STREAM_TOKENS = 100
"""A stream takes 5 s, so ten are open at any time."""
_ALL_PROTOCOLS = 0x0003
"""A socket for ARP alone would get no outgoing packets."""
_ARP = 0x0806
_ARP_SIZE = 28
_MAX_PACKETS = 10_000
_GROUPS = {
    name: fake_group({node: 1}, 21010, args={"fake-token-time": 0.05})
    for name, node in (("blue", "n0"), ("green", "n2"))
}


def get_other(router: str) -> str:
    return "n1" if router == "n0" else "n0"


def has_address(host: netns.Namespace) -> bool:
    with host.entered(), socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind((ADDRESS, 0))
        return True
    return False


def find_programs() -> dict[str, str]:
    """The keys of `bin`. Skips the test if a program is missing."""
    path = f"/usr/sbin:/sbin:{PARTS}"
    found = {name: shutil.which(name, path=path) or "" for name in ("keepalived", "nft")}
    if missing := [name for name, program in found.items() if not program]:
        pytest.skip(f"there is no {missing[0]}; run tests/tools/debian_parts.sh")
    return found


def add_two_routers(file: ClusterFile, vllm_router: str = "") -> ClusterFile:
    """On n0 and n1, for the groups blue and green. `vllm_router`: the program, instead of the sample proxy."""
    router = {"nodes": ["n0", "n1"], "address": ADDRESS, "port": PORT, "groups": ["blue", "green"]}
    file = file.changed({"router": router, "bin": file["bin"] | find_programs()})
    if vllm_router:
        return file.changed({"router.kind": "vllm-router", "bin.vllm_router": vllm_router})
    return file.changed({"router.script": FAKE_PROXY, "bin.python": "python"})


class SeveralRouters(MachineCluster):
    """`vllm_router`: the program, instead of the sample proxy."""

    def __init__(
        self, vllm_router: str = "", changes: Changes | None = None, kind: Callable[..., Machine] = Machine
    ) -> None:
        file = cluster_file(3, groups=_GROUPS, checks=NO_PROBES, at=netns.address, first=21000)
        file = add_two_routers(file.changed({"etcd.nodes": ["n2"]}), vllm_router)
        super().__init__(file.changed(changes or {}), NODES, kind)
        self._client_host = self.switch.add_host("client", "10.77.0.200")
        self.start()

    def add_spare(self, name: str) -> None:
        number = int(name.removeprefix("n"))
        nodes = cluster_file(number + 1, at=netns.address, first=21000)["nodes"]
        file = read_file(self["n2"]).changed({f"nodes.{name}": nodes[name], "spares": [name]})
        self.nodes[name] = Machine(file, name, self.dir)
        run_command(self["n2"], "apply")
        self.switch.add_host(name, netns.address(number))
        self.power_on(name)
        self[name].wait_for_etcd()

    def get_routers(self) -> dict[str, str]:
        return {node: router["state"] for node, router in self["n2"].status().get("routers", {}).items()}

    def list_holders(self) -> list[str]:
        """The running machines that have the address, according to their kernels."""
        return [name for name in self.nodes if self[name].left() and has_address(self.switch.nodes[name])]

    def wait_serving(self, *routers: str) -> str:
        """Return the node that holds the address."""
        expected = dict.fromkeys(routers or ("n0", "n1"), "ready")

        def is_serving() -> bool:
            targets = self["n2"].status().get("config", {}).get("targets", ())
            is_ready = self.get_routers() == expected and all(target["progress"] == "ready" for target in targets)
            return is_ready and self["n2"].status()["service"]["state"] == "serving" and len(self.list_holders()) == 1

        self.wait(f"the routers {', '.join(expected)}", is_serving, 180)
        return self.list_holders()[0]

    @contextlib.contextmanager
    def send_requests(self) -> Iterator[SteadyClient]:
        """To the address, from before the block until after it."""
        with contextlib.ExitStack() as stack:
            with self._client_host.entered():
                client = stack.enter_context(SteadyClient(f"http://{ADDRESS}:{PORT}", stream_tokens=STREAM_TOKENS))
            self.wait("first requests", lambda: client.completed >= 10)
            yield client
            completed = client.completed
            self.wait("last requests", lambda: client.completed >= completed + 10)
        print(f"{client.sent} requests, {len(client.failed)} failed, {len(client.cut)} cut")

    @contextlib.contextmanager
    def count_announcements(self, name: str) -> Iterator[Callable[[], int]]:
        """Yield a function that counts the gratuitous ARPs for the address that this machine has sent since."""
        with self.switch.nodes[name].entered():
            link = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS))
        packets = []

        def count() -> int:
            with contextlib.suppress(BlockingIOError):
                for _ in range(_MAX_PACKETS):
                    packet, (_, protocol, kind, *_) = link.recvfrom(_ARP_SIZE, socket.MSG_DONTWAIT)
                    if (protocol, kind) == (_ARP, socket.PACKET_OUTGOING):
                        packets.append(packet)
            return sum(packet.count(socket.inet_aton(ADDRESS)) == 2 for packet in packets)

        with link:
            yield count

    def can_connect(self) -> bool:
        with self._client_host.entered(), socket.socket() as probe:
            probe.settimeout(0.1)
            return probe.connect_ex((ADDRESS, PORT)) == 0
