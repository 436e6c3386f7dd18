"""What a node without etcd concludes from its search: which machines are lost, and which etcd it follows."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from yrnode.config.load import parse_cluster_file
from yrnode.model.facts import Connection
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import CurrentRevision
from yrnode.node.coordination import etcd_finder
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

FILE = b"""
cluster: c
nodes: {a: {address: 127.0.0.1}, b: {address: 127.0.0.2}, c: {address: 127.0.0.3}}
groups: {serve: {ranks: {c: 1}, model: m}}
"""


@pytest.mark.parametrize(("second", "lost"), [(Connection.ACCEPTED, ()), (Connection.NO_ANSWER, ("a",))])
async def test_a_silent_member_is_probed_again(monkeypatch, second, lost):
    answers = {"127.0.0.1": [Connection.NO_ANSWER, second], "127.0.0.2": [Connection.REFUSED]}

    async def probe_port(address, _):
        return answers[address].pop(0)

    monkeypatch.setattr(etcd_finder, "probe_port", probe_port)
    monkeypatch.setattr(etcd_finder.policy, "list_members", lambda _: ("a",))
    cluster = parse_cluster_file(FILE, "cluster.yaml", Path("/")).cluster
    state = NodeState({}, node_name="c", etcd_available=False)
    finder = etcd_finder.EtcdFinder(Mock(), Mock(), state, Mock(), lambda: cluster)
    await finder.search_nodes()
    await finder.close()
    assert state.etcd_search.lost_members == lost


@pytest.mark.parametrize(
    ("tls", "replacements", "endpoint", "messages"),
    [
        (", tls: /certs", 3, "https://127.0.0.2", ["b has later replacements of nodes; this node follows it"]),
        (", tls: /certs", 0, "https://127.0.0.1", []),
        (
            "",
            3,
            "http://127.0.0.1",
            ["b has later replacements of nodes; without certificates, this node does not follow it"],
        ),
    ],
)
async def test_a_node_that_has_missed_replacements_finds_etcd_on_a_spare(
    monkeypatch, tls, replacements, endpoint, messages
):
    revision = "1-aaaaaaaa"

    async def probe_port(address, _):
        return Connection.ACCEPTED if address == "127.0.0.2" else Connection.REFUSED

    async def read_record(url, key, kind):
        if kind is CurrentRevision:
            return CurrentRevision(revision)
        return Mock(count=replacements) if key.endswith("/replacements") else None

    monkeypatch.setattr(etcd_finder, "probe_port", probe_port)
    monkeypatch.setattr(etcd_finder, "EtcdMemberClient", lambda _: AsyncMock(read_record=read_record))
    file = FILE + f"spares: [b]\netcd: {{nodes: [a]{tls}}}".encode()
    cluster = parse_cluster_file(file, "cluster.yaml", Path("/")).cluster
    state = NodeState({}, node_name="c", etcd_available=False, revisions=RevisionView(revision))
    store, events = Mock(), EventLog(None)
    await etcd_finder.EtcdFinder(store, Mock(), state, events, lambda: cluster).search_nodes()
    assert list(store.set_endpoints.call_args.args[0]) == [f"{endpoint}:{cluster.etcd.client_port}"]
    assert [event.message for event in events.list_events_after(0)] == messages
