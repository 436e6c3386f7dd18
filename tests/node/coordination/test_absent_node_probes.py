"""The probes of nodes that do not report, with real sockets on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from tests.node.revisions.two_revisions import load
from yrnode.model.facts import Connection, NodeAbsence
from yrnode.model.layout import RouterLayout
from yrnode.node.coordination.node_prober import NodeProber
from yrnode.node.state import NodeState

PORT_KEYS = ("etcd.client_port", "datasystem.port", "router.port")
NODES = {f"nodes.{name}": {"address": f"127.0.0.{at}"} for at, name in enumerate("dabc", 1)}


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
    state = NodeState({}, node_name="a")
    state.absent_nodes = {"d": NodeAbsence(0.0)}
    with contextlib.ExitStack() as stack:
        servers = {key: stack.enter_context(socket.socket()) for key in PORT_KEYS}
        for server in servers.values():
            server.bind(("127.0.0.1", 0))
        if listening:
            servers[listening].listen()
        ports = {key: server.getsockname()[1] for key, server in servers.items()}
        cluster = load(1, NODES, ports, {"router.node": router_node}).cluster
        asyncio.run(NodeProber(state, lambda: cluster).probe_absent_nodes())
    assert state.absent_nodes["d"].connection is expected


@pytest.mark.parametrize(("router", "is_lost"), [(Connection.NO_ANSWER, True), (Connection.REFUSED, False)])
def test_a_silent_router_is_lost_if_another_node_answers(router: Connection, is_lost: bool) -> None:
    state = NodeState({}, node_name="a", router_layout=RouterLayout(("b",)), router_connections={"b": router})
    with socket.create_server(("127.0.0.1", 0)) as server:
        cluster = load(1, NODES, {"etcd.client_port": server.getsockname()[1]}).cluster
        asyncio.run(NodeProber(state, lambda: cluster).probe_other_nodes())
    assert (state.routers_lost_at is not None) is is_lost
