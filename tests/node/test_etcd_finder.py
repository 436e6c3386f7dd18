"""A node whose own cut ends during a search does not take the machine of etcd for lost."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from yrnode.config.load import parse_cluster_file
from yrnode.model.snapshot import Connection
from yrnode.node.coordination import etcd_finder
from yrnode.node.state import NodeState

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
