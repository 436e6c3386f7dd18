"""The network is cut briefly, an address moves, or a second machine or daemon takes itself for a node."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.agent import GROUP, CoordinationAgent
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import cluster_file, fake_group
from tests.support.etcd import ETCD_35, start_etcd
from tests.support.netns import NetCluster, NetNode, Switch, address, get_mac
from tests.support.node import BIN, RunningNode, manage
from tests.support.revisions import read_file
from tests.support.waiting import repeat_for, scale, until
from yrnode.model.action import PublishPhase, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.group import GroupOperation, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.rendered import RestartSettings
from yrnode.node.coordination import node_registrar
from yrnode.policy.group.serving import NODE_LOST_AFTER_S
from yrnode.store import codec
from yrnode.store.operations import Delete, Put

Network = tuple[RunningCluster, Switch]
pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.node.coordination.address_monitor.PERIOD_S": 2.0})]

TWIN_S = 12
"""Longer than two leases, and than several checks of the address."""


def test_a_cut_that_is_shorter_than_the_timeout_restarts_nothing() -> None:
    with manage(NetCluster(cluster_file(2, at=address, first=21000), ["n0", "n1"]), ready=True) as cluster:
        pids = cluster.pids()

        def get_peer() -> dict:
            return cluster["n0"].status()["peers"]["n1"]

        cluster.switch.cut("n1")
        try:
            cluster.wait("a silent node", lambda: get_peer().get("connection") == "no-answer")
            # A node that refuses connections would be lost by then. A silent one has `network.timeout`.
            for _ in repeat_for(NODE_LOST_AFTER_S + 2):
                assert cluster.pids() == pids, cluster.tail()
            assert get_peer()["absent_since"]
        finally:
            cluster.switch.mend("n1")
        cluster.wait("its return", lambda: get_peer()["up"] and cluster.is_serving())
        cluster["n1"].wait_for_event("yrnode", "lease-expired")
        assert (cluster.pids(), cluster.get_running_generation()) == (pids, 1)


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    """Each node has its own group, because the ranks of one group exit when their connection breaks."""
    groups = {f"serve{i}": fake_group({f"n{i}": 1}, 21004) for i in range(2)}
    with manage(NetCluster(cluster_file(2, at=address, first=21000, groups=groups), ["n0", "n1"])) as cluster:
        cluster.wait_ready(150)
        yield cluster, cluster.switch


def list_blockers(node: RunningNode) -> str:
    """What `yrnode check` finds on the node's machine, without being given its name."""
    assert isinstance(node, NetNode)
    argv = [*node.namespace.prefix, BIN / "yrnode", "check", "--config", node.config, "-o", "json"]
    return " ".join(
        json.loads(subprocess.run(argv, capture_output=True, timeout=scale(60), check=False).stdout)["host"]
    )


def test_a_second_machine_with_the_address_of_the_etcd_node_starts_nothing(network: Network) -> None:
    cluster, switch = network
    real, name, before = cluster["n0"], "twin0", cluster.pids()
    host = switch.add_host(name, address(0))
    with contextlib.closing(NetNode(real.config.read_text(), real.name)) as twin:
        twin.namespace = host
        assert get_mac(real.name) in list_blockers(twin)
        twin.start()
        twin.wait("the conflict", lambda: get_mac(real.name) in twin.get_node_problem("address"))
        real.wait("the conflict", lambda: get_mac(name) in real.get_node_problem("address"))
        for _ in repeat_for(TWIN_S):
            assert not twin.left()
        assert get_mac(real.name) in twin.cli("status").stdout
        assert not twin.find_events("starting") + twin.find_events("etcd-available")
        assert twin.cli("stop", "serve0", "--yes").returncode == 1
        assert twin.stop() == 0
    switch.cut(name)
    real.wait("the end of the conflict", lambda: not real.get_node_problem("address"))
    assert cluster.pids() == before


def test_a_node_keeps_its_name_when_it_gets_the_address_of_another_node(network: Network) -> None:
    cluster, switch = network
    node, before = cluster["n1"], cluster.pids("rank")
    node.wait("its saved name", (node.home / "node-name").exists)
    assert node.process is not None
    node.process.send_signal(signal.SIGUSR1)
    node.process.wait(scale(30))
    # A real machine does not see the directories of other nodes.
    node.config = node.config.with_name("n1.yaml")
    elsewhere = {f"nodes.n0.{kind}_dir": f"./elsewhere/{kind}" for kind in ("state", "run", "log")}
    node.config.write_text(str(read_file(cluster["n0"]).changed(elsewhere)))
    switch.nodes["n1"].run("ip", "address", "add", f"{address(0)}/32", "dev", "eth0")
    try:
        assert address(0) in list_blockers(node)
        node._which = ("--config", str(node.config))
        node.start()
        node.wait("the other address", lambda: address(0) in node.get_node_problem("address"))
    finally:
        switch.nodes["n1"].run("ip", "address", "del", f"{address(0)}/32", "dev", "eth0")
    cluster.wait("n1 registered", lambda: cluster["n0"].status()["peers"]["n1"]["up"])
    node.wait_for_etcd()
    cluster.wait_ready()
    assert cluster.pids("rank") == before


@pytest.fixture
def etcd_url(tmp_path: Path) -> Iterator[str]:
    with start_etcd(tmp_path / "etcd", ETCD_35) as etcd:
        yield etcd.url


async def start_holder(etcd_url: str, directory: Path) -> CoordinationAgent:
    agent = CoordinationAgent("n0", ("n0",), etcd_url, directory / "first-host")
    await agent.start()
    await until(lambda: agent.state.groups[GROUP].ready_since is not None)
    return agent


async def test_a_second_daemon_writes_nothing_until_the_name_has_been_free_for_a_while(
    etcd_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_registrar, "CONFLICT_AFTER_S", 1.0)
    first = await start_holder(etcd_url, tmp_path)
    keys = await first.store.list(first.keys.root)
    second = CoordinationAgent("n0", ("n0",), etcd_url, tmp_path / "second-host")
    second.state.settings = RestartSettings(network_timeout_s=3.0)
    await second.start()
    second.restart()
    await until(lambda: "name" in second.state.node_checks)
    assert "first-host" in second.state.node_checks["name"].last_result.detail
    assert (await first.store.list(first.keys.root), second.at) == (keys, {})
    released_at = time.monotonic()
    await first.close()
    await until(lambda: second.state.holds_name, 30)
    assert time.monotonic() - released_at > 3.0
    await second.close()


async def test_a_deleted_key_is_written_again(etcd_url: str, tmp_path: Path) -> None:
    agent = await start_holder(etcd_url, tmp_path)
    deleted = await agent.store.txn([], [Delete(agent.keys.node("n0"))])
    await until(lambda: agent.state.cluster.store_version > deleted.store_version and agent.registrar.is_registered)
    await agent.close()


async def test_writes_fail_that_were_decided_before_the_name_was_lost(etcd_url: str, tmp_path: Path) -> None:
    agent = await start_holder(etcd_url, tmp_path)
    key, (lease, _) = agent.keys.node("n0"), await agent.store.lease_grant(60)
    async with agent.registrar._write_lock:
        await agent.store.txn([], [Delete(key)])
        taken = await agent.store.txn([], [Put(key, codec.encode(NodeRegistration("d", "other")), lease)])
        cause = Cause(Reason.SHUTDOWN, "yrnode is shutting down")
        for action in (
            WriteRecords(
                GroupOperation.RESTART, GROUP, cause, GroupRecord(2, GroupState.STOPPING, cause), conditions=()
            ),
            PublishPhase(GROUP, PhaseReport(1, Phase.STOPPED)),
        ):
            agent.cluster_sync.start_write(action)
            await until(lambda: not agent.state.groups[GROUP].write_pending)
    await until(lambda: not agent.state.holds_name)
    assert (await agent.store.list(agent.keys.root)).store_version == taken.store_version
    await agent.close()
