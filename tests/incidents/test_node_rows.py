"""What every node shows when a machine or its network fails. Each event is one incident."""

from __future__ import annotations

import signal

import pytest

from tests.incidents.lab import DECODE, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import RANK_PORT, ROUTER_PORT, Settings
from tests.support.cluster_file import REMOVED
from tests.support.netns import address
from tests.support.prometheus import Prometheus
from tests.support.revisions import change_file
from tests.support.waiting import scale_timeout

pytestmark = pytest.mark.windows({"yrnode.node.coordination.address_monitor.PERIOD_S": 3.0})
SETTINGS = Settings({"network.timeout": scale_timeout(6)})
WITH_WORKERS = {
    "cache": True,
    "changes": {"datasystem.node_dead_timeout": "35s", ("checks", "worker.peers"): {"period": "1s"}},
}
ETCD_ON_N1 = {"etcd.nodes": ["n1"]}
OTHERS = ("n0", "n1")
LOST = Incident("node-lost", "n2", "decode", action_needed=True)


def expect_loss(lab: ObservedMachines) -> None:
    """The incident begins before `network.timeout` stops the group."""
    lab.expect("not-serving", LOST, on=OTHERS)
    lab.wait("the stop", lambda: lab["n1"].status()["groups"]["decode"]["state"] == "stopping", 120)
    lab.expect("not-serving", LOST, on=OTHERS)


@row("a machine runs neither yrnode nor its ranks (connection refused)", **WITH_WORKERS)
def test_a_machine_without_processes(lab: ObservedMachines, alerts: Prometheus) -> None:
    lab["n2"].kill_everything()
    lab.expect(
        "not-serving", Incident("host-killed", "n2", "decode", "daemon-absent on n2", action_needed=True), on=OTHERS
    )
    alerts.wait("YrnodeGroupWaitsForNode", group="decode", peer="n2")
    with lab.hold_starts("vllm"):
        lab["n2"].start()
        lab.expect("not-serving", Incident("host-killed", "n2", "decode"))
    lab.expect_recovery("n2 worker", *DECODE)


@row("all processes of a node are killed at once", **WITH_WORKERS)
@pytest.mark.parametrize("with_daemon", [True, False])
def test_a_killed_control_group(lab: ObservedMachines, with_daemon: bool) -> None:
    with lab.hold_starts("dscli"):
        if with_daemon:
            lab["n2"].kill_everything()
            lab["n2"].start()
        else:
            lab["n2"].signal_components(signal.SIGKILL)
        lab.expect("not-serving", Incident("host-killed", "n2", "decode, worker on n2"))
    lab.expect_recovery("n2 worker", *DECODE)


@row("a machine fails, or its network is cut (no answer)", **WITH_WORKERS)
def test_a_cut_network(lab: ObservedMachines) -> None:
    pids, generation = lab["n2"].pids(), lab.get_running_generation("decode")
    lab.switch.cut("n2")
    expect_loss(lab)
    lab.expect("unknown", Problem("etcd-unavailable"), on=("n2",))
    assert lab["n1"].status()["groups"]["decode"]["failures"] == 0
    # Without etcd, the node itself stops nothing.
    assert lab["n2"].pids()["rank/decode/1"] == pids["rank/decode/1"]
    with lab.hold_starts("vllm"):
        lab.switch.mend("n2")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode", "recovered on n2"))
    lab.expect_recovery(*DECODE)
    assert lab.get_running_generation("decode") == generation + 1


@pytest.mark.release
@row("a machine fails, or its network is cut (no answer)", **WITH_WORKERS, datasystem_0_8=True)
def test_a_cut_that_also_ends_the_worker(lab: ObservedMachines) -> None:
    """After another cut within seconds, the worker may end itself `node_dead_timeout` after the first one began."""
    lab.switch.cut("n2")
    expect_loss(lab)
    assert not [problem for problem in lab["n0"].status()["problems"] if "peers" in problem["message"]]
    lab.wait_for_smaller_ring()
    with lab.hold_starts("dscli"), lab.hold_starts("vllm"):
        lab.switch.mend("n2")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode, worker on n2", "recovered on n2"))
    lab.expect_recovery("n2 worker", *DECODE)


@row("a machine loses its address, or gets that of another node")
def test_a_lost_address(lab: ObservedMachines) -> None:
    lab.switch.nodes["n2"].run("ip", "address", "del", f"{address(2)}/24", "dev", "eth0")
    lab.wait("the report", lambda: "node-conflict" in lab["n2"].status()["nodes"]["n2"]["problems"])
    expect_loss(lab)
    with lab.hold_starts("vllm"):
        lab.switch.nodes["n2"].run("ip", "address", "add", f"{address(2)}/24", "dev", "eth0")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode", "recovered on n2"))
    lab.expect_recovery(*DECODE)


@row("a machine fails, or its network is cut (no answer)")
def test_a_machine_that_stays_off_is_fenced_and_removed(lab: ObservedMachines) -> None:
    lab.power_off("n2")
    expect_loss(lab)
    lab.run_advice("n0", "yrnode fence")
    expect_loss(lab)
    change_file(lab["n0"], dict.fromkeys(("nodes.n2", "groups.decode.ranks.n2", "groups.decode.nodes"), REMOVED))
    lab.run("n0", "apply")
    lab.run("n0", "rollout")
    lab.expect("serving", on=OTHERS)
    lab["n0"].complete("served again", ROUTER_PORT)


@row("a machine fails, or its network is cut (no answer)", changes=ETCD_ON_N1)
def test_no_node_is_ready_while_the_router_cannot_add_the_ranks(lab: ObservedMachines) -> None:
    rule = ("ipproto", "tcp", "dport", str(RANK_PORT), "prohibit")
    # With the rule before the restart, the router's test could fail first.
    with lab.hold_starts("vllm"):
        lab.run("n1", "restart", "decode")
        lab.wait(
            "the removal", lambda: sum(b["state"] == "in" for b in lab["n0"].status()["router"]["backends"]) == 1
        )
        lab.switch.nodes["n0"].run("ip", "rule", "add", *rule)
    lab.expect("not-serving", Problem("not-routed", "router on n0", action_needed=True))
    lab.switch.nodes["n0"].run("ip", "rule", "del", *rule)
    lab.run_advice("n0", "yrnode restart")
    lab.expect_recovery("n0 router", *DECODE)


@row("a machine fails, or its network is cut (no answer)", changes=ETCD_ON_N1)
def test_no_node_is_ready_without_the_node_of_the_router(lab: ObservedMachines) -> None:
    lab.power_off("n0")
    lab.expect(
        "not-serving", Incident("node-lost", "n0", "prefill, router on n0", action_needed=True), on=("n1", "n2")
    )
    with lab.hold_starts("vllm"):
        lab.power_on("n0")
        lab.expect("not-serving", Incident("node-lost", "n0", "prefill, router on n0", "recovered on n0"))
    lab.expect_recovery("n0 router", "n0 relay", "n0 rank/prefill/0")
