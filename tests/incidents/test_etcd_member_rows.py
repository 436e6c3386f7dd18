"""What every node shows when etcd has three members. The workers use etcd too, and must keep running."""

from __future__ import annotations

import contextlib

from tests.incidents.lab import Incident, ObservedMachines, Problem, row
from tests.incidents.machines import ETCD_URL, Settings
from tests.support.etcd import post
from tests.support.waiting import repeat_for, scale_timeout
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S

SETTINGS = Settings(
    {("checks", "etcd.read"): {"timeout": scale_timeout(1), "failures": 4}}, {"etcd.nodes": ["n0", "n1", "n2"]}
)
MEMBER = "etcd on n2"


@row("etcd, or one of its members, exits or hangs", cache=True)
def test_a_killed_member(lab: ObservedMachines) -> None:
    with lab.hold_starts("etcd"):
        lab["n2"].send_signal("etcd")
        lab.expect("serving", Incident("killed", MEMBER, MEMBER))
    lab.expect_recovery("n2 etcd")


@row("the quorum is lost", cache=True)
def test_a_lost_quorum(lab: ObservedMachines) -> None:
    for name in ("n1", "n2"):
        lab.run(name, "stop", "etcd")
    lab.expect("unknown", Problem("etcd-unavailable"))
    # Longer than two leases, and than the check etcd.read needs to fail.
    pids = lab.pids("worker") | lab.pids("rank")
    for _ in repeat_for(2 * LEASE_TTL_S + 2):
        assert lab.pids("worker") | lab.pids("rank") == pids
    for name in ("n1", "n2"):
        lab.run(name, "start", "etcd")
    lab.expect_recovery("n1 etcd", "n2 etcd")


@row("a member has lost its data, or was removed from the cluster", cache=True)
def test_a_removed_member(lab: ObservedMachines) -> None:
    def remove_member() -> bool:
        ids = [m["ID"] for m in post(ETCD_URL, "cluster/member/list", {})["members"] if m.get("name") == "n2"]
        if ids:
            # etcd rejects it for 5 s after the members have connected.
            with contextlib.suppress(OSError):
                post(ETCD_URL, "cluster/member/remove", {"ID": ids[0]})
        return not ids

    with lab.hold_starts("etcd"), lab["n0"].namespace.entered():
        lab.wait("the removal", remove_member)
        lab.expect("serving", Incident("etcd-membership", MEMBER, MEMBER))
    lab.expect_recovery("n2 etcd")
