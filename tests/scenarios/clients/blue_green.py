"""Two nodes with the groups blue and green behind a router."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator, Mapping
from http.client import HTTPConnection
from typing import Any

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import Changes, address, cluster_file, fake_group, free_everywhere
from tests.support.node import BIN
from tests.support.revisions import read_command_line, wait_for_target
from tests.support.routed_node import FAKE_PROXY
from tests.support.steady_client import SteadyClient
from tests.support.waiting import scale

GROUPS = ("blue", "green")


def in_both_groups(changes: Mapping[str, Any]) -> Changes:
    return {f"groups.{group}.{path}": value for group in GROUPS for path, value in changes.items()}


class BlueGreen(RunningCluster):
    """The router is the sample proxy. Blue has a rank on each node, and green on n1."""

    def __init__(self) -> None:
        first = free_everywhere(2, 9)
        blue_port, green_port, self.spare_port, self.red_port, self.router_port = range(first + 4, first + 9)
        args = {"max-num-seqs": 64, "fake-token-time": 0.02}
        groups = {
            "blue": fake_group({"n0": 1, "n1": 1}, blue_port, args=args),
            "green": fake_group({"n1": 1}, green_port, args=args, devices={"n1": [1]}),
        }
        router = {"node": "n0", "port": self.router_port, "groups": GROUPS}
        router |= {"script": FAKE_PROXY, "args": {"fake-v018": True}}
        file = cluster_file(2, first=first, groups=groups, router=router)
        super().__init__(file.changed({"bin.python": "python"}), ("n0", "n1"))

    def start_serving(self, seconds: float = 120) -> None:
        self.start()
        self.wait_ready(seconds)
        self.wait_routed(*GROUPS)
        for target in (*GROUPS, "router"):
            wait_for_target(self["n1"], target, good=1)

    def get_router_url(self, node: int = 0) -> str:
        return f"http://{address(node)}:{self.router_port}"

    def list_backends(self, node: str = "n0") -> dict[str, str]:
        """The URL of each rank that gets requests."""
        backends = (self[node].status().get("router") or {}).get("backends", ())
        return {backend["rank"]: backend["url"] for backend in backends if backend["state"] == "in"}

    def wait_routed(self, *groups: str, node: str = "n0") -> None:
        """Until the router sends requests to all ranks of these groups, and to no other."""
        ranks = {name.split()[1] for group in groups for name in self.pids(f"rank/{group}/")}
        self.wait(f"router with {groups}", lambda: self.list_backends(node).keys() == ranks, 120)

    def read_flag(self, group: str) -> set[int]:
        """The values of max-num-seqs that its ranks run with."""
        lines = map(read_command_line, self.pids(f"rank/{group}/").values())
        return {int(value) for line in lines for value in re.findall(r"--max-num-seqs (\d+)", line)}

    @contextlib.contextmanager
    def expect_no_outage(self) -> Iterator[None]:
        with SteadyClient(self.get_router_url()) as client:
            self.wait("first requests", lambda: client.completed >= 5)
            yield
            sent = client.sent
            self.wait("last requests", lambda: client.sent >= sent + 5)
        client.assert_nothing_lost()
        print(f"{client.completed} requests completed")

    @contextlib.contextmanager
    def keep_blue_busy(self) -> Iterator[None]:
        """A drain of blue does not end within the block."""
        body = {"model": "demo", "prompt": "long", "max_tokens": 20000, "ignore_eos": True, "stream": True}
        server = self.list_backends()["rank/blue/0"].removeprefix("http://")
        with contextlib.closing(HTTPConnection(server, timeout=scale(60))) as connection:
            connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                assert response.status == 200, response.read()
                yield

    @contextlib.contextmanager
    def begin_rollout(self, node: str) -> Iterator[subprocess.Popen[str]]:
        """The command is killed at the end of the block."""
        argv = [BIN / "yrnode", "rollout", "--yes", "--drain", "5m", "--config", self[node].config, "--node", node]
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as command:
            try:
                yield command
            finally:
                command.kill()
