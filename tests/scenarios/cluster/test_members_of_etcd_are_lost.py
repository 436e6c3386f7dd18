"""Real daemons that run nothing but etcd, on three nodes: first starts, lost data, lost quorums."""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.etcd import ETCD_34, ETCD_35, post
from tests.support.etcd_nodes import (
    NODES,
    delete_data,
    etcd,
    find_leader,
    has_all_members,
    has_saved_membership,
    kill_node,
    list_members,
    list_membership_events,
    quorum,
    run_only_etcd,
    three_members,
    url,
)
from tests.support.node import RunningNode
from tests.support.waiting import repeat_for

UNREACHABLE_TIMEOUT_S = 5
READ_FAILURES = 4
"""After so many, a member is restarted."""
REPLACEMENT = ["etcd-member-removed", "etcd-member-added", "etcd-member-joining"]

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.policy.components.etcd_member.UNREACHABLE_TIMEOUT_S": UNREACHABLE_TIMEOUT_S}),
]


class SharedCluster:
    """A failed test may leave nodes off or without data, so the next one gets a new cluster."""

    def __init__(self) -> None:
        self._cluster: RunningCluster | None = None
        self._failed_tests = 0

    def provide(self, failed_tests: int) -> RunningCluster:
        if self._cluster is None or failed_tests > self._failed_tests:
            self.close()
            file = three_members().changed({"checks": {"etcd.read": {"failures": READ_FAILURES}}})
            self._cluster, self._failed_tests = RunningCluster(file, NODES), failed_tests
            for node in self._cluster.nodes.values():
                run_only_etcd(node)
            self._cluster.start()
        return self._cluster

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[SharedCluster]:
    with contextlib.closing(SharedCluster()) as found:
        yield found


@pytest.fixture
def trio(shared_cluster: SharedCluster, request: pytest.FixtureRequest) -> RunningCluster:
    """The cluster of all tests, after three members are ready again."""
    shared = shared_cluster.provide(request.session.testsfailed)
    shared.wait("three members", lambda: has_all_members(shared), 60)
    shared.wait("the record", lambda: all(has_saved_membership(n) for n in shared.nodes.values()), 30)
    # etcd saves a promotion only with the next write. A member that is killed before that lists a learner again.
    shared.wait("a write on each member", lambda: all(map(write_key, shared.nodes.values())), 30)
    return shared


def write_key(node: RunningNode) -> bool:
    try:
        post(url(node), "kv/put", {"key": base64.b64encode(b"test").decode()})
    except OSError:
        return False
    return True


def waits(c: RunningCluster, node: RunningNode, *words: str, seconds: float = 30.0) -> str:
    """Wait until the reason of its etcd contains these texts, and return it."""
    name = node.name
    return str(
        c.wait(f"{name} waits", lambda: all(w in (r := etcd(node).get("reason", "")) for w in words) and r, seconds)
    )


@pytest.mark.parametrize(
    "binary", [pytest.param(ETCD_35, id="3.5"), pytest.param(ETCD_34, id="3.4", marks=pytest.mark.release)]
)
def test_members_that_start_in_any_order_become_one_cluster(binary: Path) -> None:
    if not binary.exists():
        pytest.skip(f"no {binary}")
    with cluster(three_members(binary), 3, start=False) as c:
        for node in c.nodes.values():
            run_only_etcd(node)
        c["n1"].start()
        waits(c, c["n1"], "n0, n2", "1 of 3 members")
        assert [e["type"] for e in c["n1"].events() if e["target"] == "etcd"][-1] == "etcd-member-waiting"
        assert c["n1"].component("rank/serve/1")["waiting_for"]
        assert not c["n1"].status()["etcd"]["available"]
        for _ in repeat_for(2):
            assert (etcd(c["n1"])["state"], etcd(c["n1"])["generation"]) == ("cleaning", 0)

        c["n0"].start()
        c.wait("two of three", lambda: all(quorum(c[n]).startswith("2 of 3") for n in ("n0", "n1")), 60)
        assert quorum(c["n0"]) == "2 of 3 members available, missing: n2"
        c.wait("etcd", lambda: all(c[n].status()["etcd"]["available"] for n in ("n0", "n1")), 30)

        c["n2"].start()
        c.wait("three of three", lambda: has_all_members(c), 60)
        assert [list_membership_events(c[n])[-1] for n in NODES] == [
            "etcd-cluster-created",
            "etcd-cluster-created",
            "etcd-member-joining",
        ]
        assert [(etcd(c[n])["generation"], etcd(c[n])["restarts"]) for n in NODES] == [(1, 0)] * 3
        before = list_members(c["n0"])
        assert set(before) == set(NODES)

        c.wait("the record", lambda: has_saved_membership(c["n2"]), 30)
        kill_node(c["n2"])
        delete_data(c["n2"])
        c["n2"].start()
        c.wait("replaced", lambda: has_all_members(c) and list_membership_events(c["n2"])[-3:], 60)
        assert list_membership_events(c["n2"])[-3:] == REPLACEMENT
        after = list_members(c["n0"])
        assert {n for n in NODES if after[n] != before[n]} == {"n2"}


def test_a_frozen_leader_restarts_alone_with_its_data(trio: RunningCluster) -> None:
    name = trio.wait("a leader", lambda: find_leader(trio), 30)
    members, pids = list_members(trio["n0"]), trio.pids("etcd")
    frozen = pids.pop(f"{name} etcd")
    os.kill(frozen, signal.SIGSTOP)
    trio.wait("a write on the others", lambda: all(write_key(trio[n]) for n in NODES if n != name), 30)
    trio.wait("a new instance", lambda: etcd(trio[name])["pid"] != frozen and has_all_members(trio), 60)
    assert pids.items() <= trio.pids("etcd").items()
    assert list_members(trio["n0"]) == members
    assert etcd(trio[name])["last_failure"]["reason"] == "hung"


def test_a_reinstalled_node_creates_no_second_cluster_while_the_others_are_off(trio: RunningCluster) -> None:
    """The node that has lost everything starts first."""
    before = list_members(trio["n0"])
    for name in NODES:
        kill_node(trio[name])
    shutil.rmtree(trio["n2"].home)
    run_only_etcd(trio["n2"])
    trio["n2"].start()
    waits(trio, trio["n2"], "first start", "n0, n1")
    trio["n0"].start()
    # n0 alone has no quorum, but its peer port shows that the cluster exists
    waits(trio, trio["n2"], "quorum of n0, n1", "reported by n0")
    waits(trio, trio["n0"], "waits for n1, n2: no quorum, 1 of 3 members available")
    assert not (trio["n2"].home / "etcd/member").exists()
    trio["n1"].start()
    trio.wait("three members", lambda: has_all_members(trio), 60)
    assert list_membership_events(trio["n2"]).count("etcd-cluster-created") == 0
    after = list_members(trio["n0"])
    assert {n for n in NODES if after[n] != before[n]} == {"n2"}
    assert etcd(trio["n0"])["restarts"] == 1


def test_old_data_of_a_replaced_member_is_not_used(trio: RunningCluster) -> None:
    """This etcd would receive messages for its successor, and exit because of them again and again."""
    node, old = trio["n1"], trio["n1"].home / "etcd"
    kill_node(node)
    old.rename(node.home / "etcd.old")
    node.start()
    trio.wait("replaced", lambda: has_all_members(trio), 60)
    new = str(list_members(trio["n0"])["n1"])
    trio.wait("the new record", lambda: new in (node.home / "etcd-member.json").read_text(), 30)
    before, restarts = len(list_membership_events(node)), etcd(trio["n0"])["restarts"]
    kill_node(node)
    delete_data(node)
    (node.home / "etcd.old").rename(old)
    node.start()
    trio.wait("three members", lambda: has_all_members(trio) and len(list_membership_events(node)) > before, 60)
    assert list_membership_events(node)[before:] == ["etcd-data-set-aside", *REPLACEMENT]
    assert (old / "member.aside-1/wal").is_dir()
    assert etcd(trio["n0"])["restarts"] == restarts


def test_two_new_nodes_create_no_cluster_if_the_third_had_a_member(trio: RunningCluster) -> None:
    for name in NODES:
        kill_node(trio[name])
    delete_data(trio["n0"])
    for name in ("n1", "n2"):
        shutil.rmtree(trio[name].home)
        run_only_etcd(trio[name])
    for name in ("n1", "n2", "n0"):
        trio[name].start()
    for name in ("n1", "n2"):
        waits(trio, trio[name], "its cluster exists", "reported by n0")
    # longer than a node waits for an unreachable one
    for _ in repeat_for(UNREACHABLE_TIMEOUT_S + 3):
        assert not any((trio[n].home / "etcd/member").exists() for n in NODES)
    # an operator confirms that the data are lost
    (trio["n0"].home / "etcd-member.json").unlink()
    trio.wait("a new cluster", lambda: has_all_members(trio), 60)


def test_a_member_without_a_quorum_is_not_restarted(trio: RunningCluster) -> None:
    for name in ("n0", "n1"):
        assert trio[name].cli("stop", "etcd", "--yes").returncode == 0
    left, pid = trio["n2"], trio["n2"].pids()["etcd"]
    trio.wait("no quorum", lambda: quorum(left).startswith("waits for n0, n1: no quorum"), 30)
    trio.wait("etcd unavailable", lambda: not left.status()["etcd"]["available"], 30)

    def responds() -> bool:
        assert (etcd(left)["pid"], etcd(left)["state"]) == (pid, "ready")
        return "this member responds" in etcd(left)["checks"]["read"]["detail"]

    trio.wait("the read check", responds, 30)
    for _ in repeat_for(READ_FAILURES + 4):
        assert responds()
    assert any(e["type"] == "check-failed" and "no quorum" in e["detail"] for e in left.events())

    # a member that exits now starts again, and waits
    os.kill(pid, signal.SIGKILL)
    waits(trio, left, "waits for n0, n1: no quorum")
    assert etcd(left)["state"] == "starting"
    again = left.pids()["etcd"]
    for name in ("n0", "n1"):
        assert trio[name].cli("start", "etcd", "--yes").returncode == 0
    trio.wait("three members", lambda: has_all_members(trio), 60)
    assert left.pids()["etcd"] == again


def test_two_nodes_without_data_wait_for_the_third_and_then_for_an_operator(trio: RunningCluster) -> None:
    for name in NODES:
        kill_node(trio[name])
    for name in ("n1", "n2"):
        delete_data(trio[name])
        trio[name].start()
    for name in ("n1", "n2"):
        reason = waits(trio, trio[name], "quorum", "its cluster exists")
        assert "yrnode stop etcd" in reason
        assert str(trio[name].home / "etcd-member.json") in reason
    trio["n0"].start()
    waits(trio, trio["n0"], "waits for n1, n2: no quorum")
    waits(trio, trio["n1"], "reported by n0, n2")
    assert [(trio[n].home / "etcd/member").exists() for n in NODES] == [True, False, False]

    # what the reason advises
    for node in trio.nodes.values():
        assert node.cli("stop", "etcd", "--yes").returncode == 0
    trio.wait("all stopped", lambda: all(etcd(n)["state"] == "stopped" for n in trio.nodes.values()), 30)
    for node in trio.nodes.values():
        for name in ("etcd", "etcd-member.json"):
            (node.home / name).rename(node.home / f"{name}.away")
    for node in trio.nodes.values():
        assert node.cli("start", "etcd", "--yes").returncode == 0
    trio.wait("a new cluster", lambda: has_all_members(trio), 60)
    for node in trio.nodes.values():
        shutil.rmtree(node.home / "etcd.away")


def test_old_data_is_set_aside_if_a_new_cluster_was_created_without_it(trio: RunningCluster) -> None:
    """Two nodes were reinstalled while the third was off, so none of them could know of the old cluster."""
    for name in NODES:
        kill_node(trio[name])
    for name in ("n1", "n2"):
        shutil.rmtree(trio[name].home)
        run_only_etcd(trio[name])
        trio[name].start()
    trio.wait("a cluster of two", lambda: all(quorum(trio[n]).startswith("2 of 3") for n in ("n1", "n2")), 60)
    # the IDs are the same as before, so etcd itself would not notice the difference
    trio["n0"].start()
    trio.wait("three members", lambda: has_all_members(trio), 60)
    assert list_membership_events(trio["n0"])[-4:] == ["etcd-data-set-aside", *REPLACEMENT]
    event = [e for e in trio["n0"].events() if e["type"] == "etcd-data-set-aside"][-1]
    assert "data ID" in event["message"]
    # the start after all were killed
    assert [etcd(trio[n])["restarts"] for n in NODES] == [1, 1, 1]
