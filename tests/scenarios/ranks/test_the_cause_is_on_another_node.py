"""A group on two nodes hangs or does not start, and n0 names the cause on n1. The nodes have certificates."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.scenarios.ranks.observations import (
    QUICK_RESTARTS,
    expect_restart,
    find_problem,
    wait_for_closed_incident,
    wait_for_problem,
    write_script,
)
from tests.support.cluster import cluster
from tests.support.cluster_file import NO_PROBES, address, cluster_file, free_everywhere
from tests.support.npu_tables import format_npu_table
from tests.support.revisions import apply_changes, read_file
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale_timeout
from yrnode.programs.etcd.certificate_authority import issue_certificates

STUCK_AFTER_S = 8
WINDOWS = {
    "yrnode.node.runner.host_watch.PERIOD_S": 3.0,
    "yrnode.node.runner.host_watch.SHORT_PERIOD_S": 2.0,
    "yrnode.programs.vllm.checks.canary.FIRST_CANARY_TIMEOUT_S": 3,
    "yrnode.programs.vllm.checks.canary.MAX_RETRY_DELAY_S": 3,
    "yrnode.policy.ranks.stuck_starts.SHOWN_AFTER_S": 3,
    "yrnode.policy.ranks.stuck_starts.STUCK_AFTER_S": STUCK_AFTER_S,
    "yrnode.explain.incidents.group_incident.OVERDUE_MARGIN_S": 3,
}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
CHECKS = {
    # No test can wait for this limit.
    "rank.progress": {"period": "500ms", "stall_timeout": "1h"},
    "rank.canary": {"period": "1s", "timeout": scale_timeout(2)},
    **NO_PROBES,
}


def set_npus(nodes, critical=(), link="UP"):
    """Only n1 has the tools of the NPUs."""
    (nodes.dir / "npu-smi.txt").write_text(format_npu_table(2, critical=critical))
    (nodes.dir / "hccn_tool.txt").write_text(f"link status: {link}")


@shared_stack
def nodes(faults, tmp_path_factory):
    """Each rank has two workers."""
    tools, peer_port = tmp_path_factory.mktemp("tools"), free_everywhere(2)
    changes = {
        **{f"nodes.{name}.api.peer_port": peer_port for name in ("n0", "n1")},
        "etcd.tls": "./ca/all",
        "nodes.n1.env.PATH": f"{tools}:{os.environ['PATH']}",
        "groups.serve.tensor_parallel": 2,
    }
    file = cluster_file(2, args={"fake-faults": faults}, checks=CHECKS, restarts=QUICK_RESTARTS)
    with cluster(file.changed(changes), 2, start=False) as nodes:
        for name in ("npu-smi", "hccn_tool"):
            write_script(tools / name, f"cat {nodes.dir / name}.txt")
        set_npus(nodes)
        issue_certificates(nodes.dir / "ca", {"all": [address(0), address(1)]})
        nodes.start()
        yield nodes


def inject_fault(nodes, place, fault):
    """Return its file. A rollout gives the ranks another directory."""
    path = Path(read_file(nodes["n0"])["groups"]["serve"]["args"]["fake-faults"], place)
    path.write_text(fault)
    return path


def test_a_critical_npu_is_shown_and_restarts_nothing(nodes):
    other, pids = nodes["n0"], nodes.pids()
    set_npus(nodes, critical=[0])

    def read_critical_npus():
        found = json.loads(other.get("/npus")[1])["nodes"]
        return "Critical" in json.dumps(found) and found

    found = nodes.wait("the NPUs", read_critical_npus)
    shown = [(npu["health"], npu["used_bytes"], npu["total_bytes"]) for npu in found.pop("n1")["devices"]]
    assert shown == [("Critical", 2950 * 2**20, 64 * 2**30), ("OK", 2950 * 2**20, 64 * 2**30)]
    assert found == {}
    series = 'kind="host-changed",node="n0",problem_node="n1",specific_alert=""} 1'
    nodes.wait("the series of the alert", lambda: series in other.get("/metrics")[1])
    assert 'yrnode_npu_health{health="Critical",node="n1",npu="0"} 1' in nodes["n1"].get("/metrics")[1]
    assert (other.status()["service"]["state"], nodes.pids()) == ("serving", pids)
    set_npus(nodes)
    nodes.wait("the end of the problem", lambda: not find_problem(other, "host-changed"))


def test_a_worker_that_logs_an_exception_and_stays_alive_restarts_its_group_before_the_stall_limit(nodes):
    """On a single node, the idle processes of the group would show the hang."""
    # Only the first worker of a rank reports an exception to its engine, and the last one gets the fault.
    with expect_restart(nodes["n0"]) as restart:
        inject_fault(nodes, "1.worker", "raise a planted fault")
    assert nodes.list_restarts().count(restart["generation"]) == 1
    culprit = wait_for_closed_incident(nodes["n0"], f"serve/{restart['generation']}")["culprits"][0]
    assert culprit["component"] == "rank/serve/1"
    assert "a planted fault" in culprit["detail"]


def test_a_rank_that_compiles_for_long_causes_no_rollback_and_no_call_for_action(nodes, tmp_path):
    """The other rank waits for it."""
    node, generation = nodes["n0"], nodes.get_running_generation()
    nodes.wait(
        "a measured start",
        lambda: all(each.status()["groups"]["serve"].get("typical_start_s") for each in nodes.nodes.values()),
    )

    def has_lasted():
        status = node.status()
        assert not [item for item in status["problems"] + status["incidents"] if item["advice"]["action_needed"]]
        return any(incident["duration_s"] > 2 * STUCK_AFTER_S for incident in status["incidents"])

    (tmp_path / "1.worker").write_text("lasting spin")
    with ThreadPoolExecutor() as pool:
        rollout = pool.submit(apply_changes, node, {"groups.serve.args.fake-faults": tmp_path}, "--rollout")
        try:
            nodes.wait("a long start", has_lasted)
        finally:
            (tmp_path / "1.worker").unlink()
        rollout.result()
    assert nodes.get_running_generation() == generation + 1


def test_a_failed_start_and_a_check_of_the_host_find_the_cause_behind_two_victims(nodes):
    node = nodes["n0"]

    def list_culprits():
        return [(c["node"], c["error"]) for incident in node.status()["incidents"] for c in incident["culprits"]]

    set_npus(nodes, link="DOWN")
    failing_start = inject_fault(nodes, "1.worker-start", "lasting raise EJ0002: no port")
    inject_fault(nodes, "0.engine", "raise [gloo] Connection closed by peer")
    nodes.wait("the cause", lambda: list_culprits() == [("n1", "npu-port-down")], 120)
    wait_for_problem(node, "host-fault")
    assert [problem["node"] for problem in node.status()["problems"] if problem["kind"] == "host-fault"] == ["n1"]
    failing_start.unlink()
    set_npus(nodes)
    nodes.wait_ready()
    nodes.wait("the end of the problem", lambda: not find_problem(node, "host-fault"))
