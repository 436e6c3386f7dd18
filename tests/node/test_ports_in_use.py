"""A port in use delays a start, but does not fail the component: any user can occupy a port for a moment."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support import netns
from tests.support.cluster_file import cluster_file, node_file
from tests.support.node import BIN, RunningNode, yrnode
from tests.support.revisions import read_file
from tests.support.waiting import repeat_for, scale

pytestmark = [
    pytest.mark.long,
    pytest.mark.windows({"yrnode.node.runner.start_preparation.MAX_CLEANUP_DELAY_S": 0.5}),
]

PURPOSES = {"etcd": "etcd.client_port", "worker": "datasystem.port", "rank/serve/0": "groups.serve.port"}


def hold(node: RunningNode, key: str) -> socket.socket:
    """Listen on the port that the cluster file has for this key."""
    value = read_file(node)
    for part in key.split("."):
        value = value[part]
    return socket.create_server(("127.0.0.1", value))


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1, cache=True), start=False) as found:
        yield found


def test_each_component_waits_for_its_port(node: RunningNode) -> None:
    with contextlib.ExitStack() as stack:
        holders = {name: stack.enter_context(hold(node, key)) for name, key in PURPOSES.items()}
        node.start()
        for name, purpose in PURPOSES.items():
            cause = node.wait(f"{name} waits", lambda n=name: waits(node, n))
            assert purpose in cause
            assert f"pid {os.getpid()} (" in cause
            assert node.component(name)["state"] == "cleaning"
            node.wait_for_event(name, "action-failed")
            assert [e["type"] for e in node.events() if e["target"] == name][-1] == "action-failed"
            holders[name].close()
    node.wait_ready()


def waits(node: RunningNode, name: str) -> str:
    cause = str(node.component(name).get("reason"))
    return cause if "is in use by" in cause else ""


CLIENT = """
import socket, struct, sys
server = socket.create_server(("127.0.0.1", 900))
client = socket.create_connection(("127.0.0.1", 900), source_address=("10.77.0.1", int(sys.argv[1])))
# Without TIME_WAIT, which would keep the port for another minute.
client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.timeout(400)
@pytest.mark.windows({"yrnode.policy.ranks.stuck_starts.SHOWN_AFTER_S": 2.0})
def test_an_ephemeral_range_that_covers_every_port() -> None:
    first, rank_port = 21000, 21004
    with contextlib.ExitStack() as stack:
        namespace = stack.enter_context(contextlib.closing(netns.Switch(["n0"]))).nodes["n0"]
        namespace.run("sh", "-c", "echo 1024 65535 > /proc/sys/net/ipv4/ip_local_port_range")
        # Otherwise a connection of the stack itself would take one of its other ports now and then.
        namespace.run("sh", "-c", "echo 21000-21003,21005 > /proc/sys/net/ipv4/ip_local_reserved_ports")
        argv = [*namespace.prefix, sys.executable, "-c", CLIENT, str(rank_port)]
        client = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert client.stdout
        assert client.stdout.readline()
        node = netns.NetNode(cluster_file(1, ranks=2, at=netns.address, first=first), "n0")
        node.namespace = namespace
        stack.callback(node.close)

        argv = [*namespace.prefix, str(BIN / "yrnode"), "check", "--config", str(node.config), "-o", "json"]
        checks = json.loads(subprocess.run(argv, capture_output=True, check=True, timeout=scale(60)).stdout)["checks"]
        warnings = [check["name"] for check in checks if check["severity"] == "warning"]
        assert (warnings.count("port range"), warnings.count("ports")) == (2, 1)

        node.start()
        cause = node.wait("the rank waits", lambda: waits(node, "rank/serve/0"), 90)
        assert all(part in cause for part in (f"pid {client.pid} (", "127.0.0.1:900", "ip_local_reserved_ports"))
        for _ in repeat_for(5):
            assert waits(node, "rank/serve/0")
        assert client.poll() is None
        client.communicate()
        assert node.wait_ready(150)["groups"]["serve"]["failures"] == 0
