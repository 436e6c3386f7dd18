"""Machines with real keepalived and two routers behind one address, and a client on another host.

n0: router, blue
n1: router
n2: etcd, green
"""

from __future__ import annotations

import contextlib
import shutil
import socket
from collections.abc import Iterator

import pytest

from tests.incidents.machines import Machine, MachineCluster
from tests.support import netns
from tests.support.cluster import cluster_of
from tests.support.etcd import PARTS
from tests.support.revisions import remove_datasystem, run_command
from tests.support.routed_node import FAKE_PROXY
from tests.support.steady_client import SteadyClient

NODES = ("n0", "n1", "n2")
ADDRESS, PORT = "10.77.0.100", 21020
STREAM_TOKENS = 250
"""A stream takes 5 s, so ten are open at any time."""
_GROUPS = "".join(
    f"\n  {name}: {{ranks: {{{node}: 1}}, port: 21010, model: demo, args: {{fake-token-time: 0.02}}}}"
    for name, node in (("blue", "n0"), ("green", "n2"))
)
_ROUTER = f"""router:
  nodes: [n0, n1]
  address: {ADDRESS}
  port: {PORT}
  groups: [blue, green]
  KIND
checks: {{rank.answers: {{mode: off}}, rank.speed: {{mode: off}}}}"""


def get_other(router: str) -> str:
    return "n1" if router == "n0" else "n0"


def find_programs() -> dict[str, str]:
    """The keys of `bin`. Skips the test if a program is missing."""
    path = f"/usr/sbin:/sbin:{PARTS}"
    found = {name: shutil.which(name, path=path) or "" for name in ("keepalived", "nft")}
    if missing := [name for name, program in found.items() if not program]:
        pytest.skip(f"there is no {missing[0]}; run tests/tools/debian_parts.sh")
    return found


class SeveralRouters(MachineCluster):
    """`vllm_router`: the program, instead of the sample proxy."""

    def __init__(self, vllm_router: str = "") -> None:
        own = {"vllm_router": vllm_router} if vllm_router else {"python": "python"}
        programs = "".join(f"{key}: {path}, " for key, path in (find_programs() | own).items())
        kind = "kind: vllm-router\n  args: {request-timeout-secs: 600}" if vllm_router else f"script: {FAKE_PROXY}"
        more = _ROUTER.replace("KIND", kind)
        text = remove_datasystem(cluster_of(3, groups=_GROUPS, more=more, at=netns.address, first=21000))
        text = text.replace("etcd: {nodes: [n0]", "etcd: {nodes: [n2]").replace("bin: {", f"bin: {{{programs}")
        super().__init__(text, NODES)
        self._client_host = self.switch.add_host("client", "10.77.0.200")
        self.start()

    def add_spare(self, name: str) -> None:
        text = self["n2"].config.read_text()
        own = netns.address(int(name[1:]))
        last = next(line for line in text.splitlines() if line.startswith("  n2: "))
        line = last.replace("n2", name).replace(netns.address(2), own)
        text = text.replace(last, f"{last}\n{line}") + f"spares: [{name}]\n"
        self.nodes[name] = Machine(text, name, self.dir)
        run_command(self["n2"], "apply")
        self.switch.add_host(name, own)
        self.power_on(name)
        self[name].wait_for_etcd()

    def get_routers(self) -> dict[str, str]:
        return {node: router["state"] for node, router in self["n2"].status().get("routers", {}).items()}

    def list_holders(self) -> list[str]:
        """The running machines that have the address, according to their kernels."""
        return [name for name in self.nodes if self[name].left() and self._has_address(name)]

    def _has_address(self, name: str) -> bool:
        with self.switch.nodes[name].entered(), socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((ADDRESS, 0))
            return True
        return False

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

    def can_connect(self) -> bool:
        with self._client_host.entered(), socket.socket() as probe:
            probe.settimeout(0.1)
            return probe.connect_ex((ADDRESS, PORT)) == 0
