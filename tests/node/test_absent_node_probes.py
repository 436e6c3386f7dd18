"""The probes of an absent node that has no ranks, with real sockets on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from tests.node.revisions.two_revisions import load
from yrnode.model.snapshot import Connection, NodeAbsence
from yrnode.node.coordination.absent_nodes import probe_absent_nodes
from yrnode.node.state import NodeState

PORT_KEYS = ("etcd.client_port", "datasystem.port", "router.port")


@pytest.mark.parametrize(
    ("listening", "router_node", "expected"),
    [
        ("", "d", Connection.REFUSED),
        ("etcd.client_port", "d", Connection.ACCEPTED),
        ("datasystem.port", "d", Connection.ACCEPTED),
        ("router.port", "d", Connection.ACCEPTED),
        ("router.port", "a", Connection.REFUSED),
    ],
)
def test_components_without_their_daemon_are_found(listening: str, router_node: str, expected: Connection) -> None:
    nodes = {f"nodes.{name}": {"address": f"127.0.0.{at}"} for at, name in enumerate("dabc", 1)}
    state = NodeState({}, node_name="a")
    state.absent_nodes = {"d": NodeAbsence(0.0)}
    with contextlib.ExitStack() as stack:
        servers = {key: stack.enter_context(socket.socket()) for key in PORT_KEYS}
        for server in servers.values():
            server.bind(("127.0.0.1", 0))
        if listening:
            servers[listening].listen()
        ports = {key: server.getsockname()[1] for key, server in servers.items()}
        asyncio.run(probe_absent_nodes(state, load(1, nodes, ports, {"router.node": router_node}).cluster))
    assert state.absent_nodes["d"].connection is expected
