"""What every node shows when a machine or its network fails. Each event is one incident."""

from __future__ import annotations

import re
import signal

import pytest

from tests.incidents.lab import DECODE, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import RANK_PORT, ROUTER_PORT, Settings
from tests.support.netns import address

SETTINGS = Settings("network: {timeout: 15s}")
OTHERS = ("n0", "n1")
LOST = Incident("node-lost", "n2", "decode", action_needed=True)


def expect_loss(lab: ObservedMachines) -> None:
    """The incident begins before `network.timeout` stops the group."""
    lab.expect("not-serving", LOST, on=OTHERS)
    lab.wait("the stop", lambda: lab["n1"].status()["groups"]["decode"]["state"] == "stopping", 120)
    lab.expect("not-serving", LOST, on=OTHERS)


@row("a machine runs neither yrnode nor its ranks (connection refused)")
def test_a_machine_without_processes(lab: ObservedMachines) -> None:
    lab["n2"].kill_everything()
    lab.expect(
        "not-serving", Incident("host-killed", "n2", "decode", "daemon-absent on n2", action_needed=True), on=OTHERS
    )
    with lab.hold_starts("vllm"):
        lab["n2"].start()
        lab.expect("not-serving", Incident("host-killed", "n2", "decode"))
    lab.expect_recovery("n2 worker", *DECODE)


@row("all processes of a node are killed at once")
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


@row("a machine fails, or its network is cut (no answer)", has_timeout=True)
def test_a_power_failure(lab: ObservedMachines) -> None:
    lab.power_off("n2")
    expect_loss(lab)
    assert not [problem for problem in lab["n0"].status()["problems"] if "peers" in problem["message"]]
    with lab.hold_starts("vllm"):
        lab.power_on("n2")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode", "recovered on n2"))
    lab.expect_recovery("n2 worker", *DECODE)


@row("a machine fails, or its network is cut (no answer)")
def test_a_cut_network(lab: ObservedMachines) -> None:
    lab.switch.cut("n2")
    expect_loss(lab)
    lab.expect("unknown", Problem("etcd-unavailable"), on=("n2",))
    with lab.hold_starts("vllm"):
        lab.switch.mend("n2")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode", "recovered on n2"))
    lab.expect_recovery(*DECODE)
    # After another cut within seconds, the worker may end itself `node_dead_timeout` after the beginning of this one.
    lab.is_reusable = False


@row("a machine loses its address, or gets that of another node")
def test_a_lost_address(lab: ObservedMachines) -> None:
    lab.switch.nodes["n2"].run("ip", "address", "del", f"{address(2)}/24", "dev", "eth0")
    lab.wait("the report", lambda: "node-conflict" in lab["n2"].status()["nodes"]["n2"]["problems"])
    expect_loss(lab)
    with lab.hold_starts("vllm"):
        lab.switch.nodes["n2"].run("ip", "address", "add", f"{address(2)}/24", "dev", "eth0")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode", "recovered on n2"))
    lab.expect_recovery(*DECODE)


@row("a machine fails, or its network is cut (no answer)", has_timeout=True)
def test_a_cut_that_also_ends_the_worker(lab: ObservedMachines) -> None:
    lab.switch.cut("n2")
    expect_loss(lab)
    lab.wait_for_smaller_ring()
    with lab.hold_starts("dscli"), lab.hold_starts("vllm"):
        lab.switch.mend("n2")
        lab.expect("not-serving", Incident("node-lost", "n2", "decode, worker on n2", "recovered on n2"))
    lab.expect_recovery("n2 worker", *DECODE)


@row("a machine fails, or its network is cut (no answer)")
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


@row("a machine fails, or its network is cut (no answer)")
def test_a_machine_that_stays_off_is_fenced_and_removed(lab: ObservedMachines) -> None:
    lab.power_off("n2")
    expect_loss(lab)
    lab.run_advice("n0", "yrnode fence")
    expect_loss(lab)
    file = lab["n0"].config
    file.write_text(re.sub(r"  n2: .*\n|, n2: 1|, nodes: {n2: .*?}}}", "", file.read_text()))
    lab.run("n0", "apply")
    lab.run("n0", "rollout")
    lab.expect("serving", on=OTHERS)
    lab["n0"].complete("served again", ROUTER_PORT)


@row("a machine fails, or its network is cut (no answer)", changes=(("[n0],", "[n1],"),))
def test_no_node_is_ready_without_the_node_of_the_router(lab: ObservedMachines) -> None:
    lab.power_off("n0")
    lab.expect(
        "not-serving", Incident("node-lost", "n0", "prefill, router on n0", action_needed=True), on=("n1", "n2")
    )
    with lab.hold_starts("vllm"):
        lab.power_on("n0")
        lab.expect("not-serving", Incident("node-lost", "n0", "prefill, router on n0", "recovered on n0"))
    lab.expect_recovery("n0 worker", "n0 router", "n0 rank/prefill/0")
