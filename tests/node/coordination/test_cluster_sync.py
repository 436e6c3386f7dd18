"""What one node reads from etcd and writes to it, with a real etcd."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import pytest_asyncio

from tests.support.agent import GROUP, CoordinationAgent
from tests.support.etcd import ETCD_35, free_port, start_etcd
from tests.support.node_state import create_node_state
from tests.support.waiting import until
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import PROTOCOL_VERSION, ClusterState, KnownNames, NodeRegistration, OperatorRequest
from yrnode.model.errors import RequestRejected
from yrnode.model.facts import Connection, WriteRejection
from yrnode.model.group import GroupOperation, GroupState
from yrnode.model.incident import NodeFaults, NodeHealth, NodeTime, Problem
from yrnode.model.lifecycle import ComponentOperation
from yrnode.node import background
from yrnode.node.coordination.cluster_sync import WriteConflict
from yrnode.node.coordination.node_prober import probe_port
from yrnode.policy.cluster import cluster_sync, writes
from yrnode.store import cluster, codec
from yrnode.store.datasystem import DatasystemKeys
from yrnode.store.errors import StoreUnavailable
from yrnode.store.operations import Delete

EXITED = Cause(Reason.EXITED, "was killed by SIGKILL", "", "rank/serve/n0")


@pytest_asyncio.fixture
async def agent(tmp_path: Path) -> AsyncIterator[CoordinationAgent]:
    with start_etcd(tmp_path / "etcd", ETCD_35) as etcd:
        found = CoordinationAgent("n0", ("n0",), etcd.url, tmp_path)
        await found.start()
        await until(lambda: found.ready and not found.state.groups[GROUP].write_pending)
        yield found
        await found.close()


async def test_the_health_is_written_only_after_a_change_and_at_a_limited_rate(agent: CoordinationAgent) -> None:
    state, began = agent.state, time.monotonic()

    def is_written(after_s: float, *texts: str) -> bool:
        problems = tuple(Problem(Cause(Reason.DISK_FULL, text), NodeTime()) for text in texts)
        health = NodeHealth(problems=problems, faults=NodeFaults())
        with mock.patch.object(agent.registrar, "publish") as publish:
            agent.registrar.publish_health(health, began + after_s)
        if publish.called:
            stored = replace(state.cluster.nodes["n0"], health=health, clock_changes=state.clock_changes)
            state.cluster = replace(state.cluster, nodes={"n0": stored})
        return publish.called

    await until(lambda: state.cluster_synced and not agent.registrar._write_lock.locked())
    assert not is_written(100)
    assert is_written(100, "9 MB free")
    assert not is_written(109, "8 MB free")
    assert is_written(111, "7 MB free")
    assert not is_written(111.1)
    assert is_written(112)
    state.clock_changes += 1
    assert is_written(113)
    state.write_rejection = WriteRejection(began, "NOSPACE")
    assert not is_written(200, "6 MB free")


async def test_a_record_that_changes_after_the_decision_is_not_overwritten(agent: CoordinationAgent) -> None:
    before = agent.state.cluster
    seen = before.records[GROUP].record
    restart = replace(seen, generation=seen.generation + 1, state=GroupState.STOPPING, cause=EXITED)
    # another node has restarted the group, and has already started the next generation
    newer = replace(seen, generation=seen.generation + 1, state=GroupState.RUNNING, written_by="n1")
    revision = await agent.write_record(newer)
    # the decision was made before the watch has delivered that record
    agent.state.cluster = before
    snapshot = agent.state.create_snapshot(0.0)
    action = writes.write_records(GroupOperation.RESTART, snapshot.groups[GROUP], EXITED, restart, snapshot)
    agent.cluster_sync.start_write(action)
    agent.state.cluster = before.with_record(GROUP, newer, revision)
    await until(lambda: not agent.state.groups[GROUP].write_pending)
    kv = await agent.store.get(agent.keys.record(GROUP))
    assert kv is not None
    assert kv.mod_revision == revision, "the record was overwritten, and may have been restored"


async def test_only_workers_of_known_nodes_prevent_the_start_of_the_cache_group(agent: CoordinationAgent) -> None:
    sync, group = agent.cluster_sync, agent.state.groups[GROUP]
    sync.list_worker_addresses = lambda: {"n0": "10.0.0.1:31501", "n1": "10.0.0.2:31501"}
    lease, _ = await agent.store.lease_grant(60)
    keys = DatasystemKeys("")
    await agent.store.put(keys.worker("192.0.2.1:31501"), b"1;ready", lease=lease)
    assert await sync._compare_workers(writes.require_unused_ring(group, agent.state.cluster).stopped_nodes)
    await agent.store.put(keys.worker("10.0.0.2:31501"), b"1;ready", lease=lease)
    with pytest.raises(WriteConflict, match=r"10\.0\.0\.2:31501"):
        await sync._compare_workers(writes.require_unused_ring(group, agent.state.cluster).stopped_nodes)


async def test_a_record_shows_who_has_written_it_and_when(agent: CoordinationAgent) -> None:
    generation = agent.generation[0]
    agent.restart()
    await until(lambda: agent.ready and agent.generation == (generation + 1, "running"))
    record = await agent.read_record()
    assert record.written_by == "n0"
    assert record.written_at > 1e9


async def test_no_record_is_written_while_a_node_runs_another_protocol_version(agent: CoordinationAgent) -> None:
    other = NodeRegistration("later", protocol_version=PROTOCOL_VERSION + 1)
    generation = agent.generation[0]
    agent.state.names = KnownNames(frozenset({"n0", "n1"}), agent.state.names.targets | {"n9"})
    await agent.store.put(agent.keys.node("n1"), codec.encode(other))
    await until(lambda: "n1" in agent.state.cluster.nodes)
    agent.restart()
    # when this later request is accepted, the restart has been decided on several times
    revision = await agent.store.put(agent.keys.operator_request("n9"), codec.encode(OperatorRequest(1)))
    await until(
        lambda: agent.state.cluster.store_version >= revision and "n9" in agent.state.operator_requests,
    )
    assert (await agent.read_record()).generation == generation
    assert agent.ready
    await agent.store.txn([], [Delete(agent.keys.node("n1"))])
    await until(lambda: agent.ready and agent.generation == (generation + 1, "running"))


async def test_after_an_error_of_the_reader_all_keys_are_read_again(
    agent: CoordinationAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, apply_events = agent.state.cluster, cluster.apply_events

    def fail(*_: Any) -> ClusterState:
        monkeypatch.setattr(cluster, "apply_events", apply_events)
        raise OverflowError("inf")

    monkeypatch.setattr(background, "MIN_DELAY_S", 0.01)
    monkeypatch.setattr(cluster, "apply_events", fail)
    await agent.store.put(agent.keys.operator_request(GROUP), codec.encode(OperatorRequest(5)))
    await until(lambda: GROUP in agent.state.cluster.operator_requests)
    assert agent.state.cluster.records == before.records
    generation = agent.generation[0]
    agent.restart()
    await until(lambda: agent.ready and agent.generation == (generation + 1, "running"))


async def test_a_daemon_that_restarts_while_records_are_restored_waits_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start_etcd(tmp_path / "etcd", ETCD_35) as etcd:
        for _ in range(2):
            # the first daemon knows other data, the second one knows that records were being restored
            agent = CoordinationAgent("n0", ("n0", "n1"), etcd.url, tmp_path)
            if agent.persisted_state.load_etcd_data() == ("", False):
                agent.persisted_state.save_etcd_data("another", False).result()
            await agent.start()
            await until(lambda a=agent: a.state.cluster_synced)
            assert not agent.state.records_restored
            await until(lambda a=agent: a.persisted_state.load_etcd_data() == ("uuid", True))
            await agent.close(crash=True)
        monkeypatch.setattr(cluster_sync, "RESTORE_PERIOD_S", 0.5)
        agent = CoordinationAgent("n0", ("n0", "n1"), etcd.url, tmp_path)
        await agent.start()
        await until(lambda: agent.state.cluster_synced and agent.state.records_restored)
        await until(lambda: agent.persisted_state.load_etcd_data() == ("uuid", False))
        await agent.close()


async def test_a_registered_or_fenced_node_is_not_fenced(
    agent: CoordinationAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = agent.cluster_sync
    with pytest.raises(RequestRejected, match="fence n0: "):
        await sync.fence_node("n0", "root", "")
    await sync.fence_node("n9", "root", "")
    with pytest.raises(RequestRejected, match="fence n9: "):
        await sync.fence_node("n9", "root", "")

    async def fail(*_: Any) -> None:
        raise StoreUnavailable("etcd: no answer")

    monkeypatch.setattr(agent.store, "txn", fail)
    with pytest.raises(RequestRejected, match=r"fence n8: .*no answer"):
        await sync.fence_node("n8", "root", "")


async def test_a_port_accepts_connections_while_a_server_listens() -> None:
    server = await asyncio.start_server(lambda r, w: w.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    assert await probe_port("127.0.0.1", port) is Connection.ACCEPTED
    server.close()
    await server.wait_closed()
    assert await probe_port("127.0.0.1", free_port()) is Connection.REFUSED


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENOBUFS, errno.EADDRNOTAVAIL])
async def test_a_failure_to_open_a_socket_does_not_prove_a_port_to_be_unreachable(
    number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any) -> None:
        raise OSError(number, "none left")

    monkeypatch.setattr(asyncio, "open_connection", refuse)
    assert await probe_port("127.0.0.1", free_port()) is Connection.UNKNOWN


def test_an_absence_begins_again_after_an_interruption_of_the_watch() -> None:
    node_state = create_node_state([], 0.0, "n0")
    node_state.cluster_nodes = ("n0", "n1")
    node_state.update_absent_nodes(10.0, 1.0)
    node_state.update_absent_nodes(15.0, 1.0)
    assert node_state.absent_nodes["n1"].since == 10.0
    # interrupted between two reconciles: the node may have been registered in between
    node_state.update_absent_nodes(20.0, 18.0)
    assert node_state.absent_nodes["n1"].since == 20.0
    node_state.update_absent_nodes(21.0, None)
    assert node_state.absent_nodes == {}


def test_nodes_are_absent_while_they_are_not_registered() -> None:
    node_state = create_node_state([], 0.0, "n0")
    node_state.cluster_nodes = ("n0", "n1", "n2")
    seen = []
    for now, registered in enumerate([("n1", "n2"), ("n2",), ("n2",), (), ("n1", "n2"), ("n1",)]):
        node_state.cluster = replace(node_state.cluster, nodes={n: NodeRegistration(n) for n in registered})
        node_state.update_absent_nodes(float(now), 0.0)
        seen.append({node: absence.since for node, absence in node_state.absent_nodes.items()})
    assert seen == [{}, {"n1": 1.0}, {"n1": 1.0}, {"n1": 1.0, "n2": 3.0}, {}, {"n2": 5.0}]


# Eight nodes restart a group together: the real coordination over a real etcd, without processes.


NAMES = tuple(f"n{i}" for i in range(8))


@pytest_asyncio.fixture
async def agents(tmp_path: Path) -> AsyncIterator[list[CoordinationAgent]]:
    with start_etcd(tmp_path / "etcd", ETCD_35) as etcd:
        found = [CoordinationAgent(name, NAMES, etcd.url, tmp_path) for name in NAMES]
        for agent in found:
            await agent.start()
        await until(lambda: all(a.ready for a in found))
        yield found
        for agent in found:
            await agent.close()


async def test_a_restart_on_any_node_stops_and_starts_all_nodes(agents: list[CoordinationAgent]) -> None:
    for requester in agents:
        restarted = (requester.generation[0] + 1, "running")
        requester.restart()
        await until(lambda g=restarted: all(a.ready and a.generation == g for a in agents))
        last_stop = max(agent.at[ComponentOperation.STOP] for agent in agents)
        assert all(agent.at[ComponentOperation.START] > last_stop for agent in agents)


async def test_a_dead_node_becomes_absent_which_restarts_nothing(agents: list[CoordinationAgent]) -> None:
    *others, dead = agents
    before = dead.generation
    await dead.close(crash=True)
    await until(lambda: all(dead.name in a.state.absent_nodes for a in others))
    assert {a.generation for a in others} == {before}
