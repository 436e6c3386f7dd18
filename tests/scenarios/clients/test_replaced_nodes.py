"""A spare gets the ranks and the service of another node, with real daemons and a real etcd."""

from __future__ import annotations

import json
import os
import shutil
import signal
from typing import Any

import pytest

from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster, get_config
from tests.support.cluster_file import address
from tests.support.revisions import read_command_line, run_command

pytestmark = [pytest.mark.timeout(900), pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

MORE = {
    "spares": {"nodes": ["n3"], "after": "5s", "at_most_every": "1h"},
    "network.timeout": "5s",
    "services.idle": {"argv": ["sleep", 1001], "nodes": ["n2"]},
}


def test_a_spare_replaces_lost_and_running_nodes() -> None:
    with changing_cluster(4, {"n1": 1, "n2": 1}) as c:
        c.change(MORE)
        c.distribute_file()
        c.start()
        c.wait_for_target(good=1)
        c.wait_for_target("service/idle", good=1)
        wait_for_spares(c, n3="")
        assert not c["n3"].pids()
        c.run_steps(
            reject_wrong_names,
            replace_a_lost_node_by_itself,
            bring_the_lost_node_back,
            replace_the_running_node_of_rank_0,
            lose_the_data_of_etcd,
            replace_a_successor_that_is_cut_off,
            write_the_successors_into_the_file,
            leave_a_node_alone_that_was_shut_down,
        )


def get_spares(c: ChangingCluster) -> dict[str, Any]:
    return get_config(c["n0"]).get("spares", {})


def wait_for_spares(c: ChangingCluster, **expected: str) -> None:
    c.wait(f"spares {expected}", lambda: get_spares(c).get("nodes") == expected, 120)


def wait_for_ranks(c: ChangingCluster, first: str, second: str) -> None:
    expected = {f"{first} rank/serve/0", f"{second} rank/serve/1"}
    c.wait(f"{expected}", lambda: list_pids(c, "rank").keys() == expected, 120)
    c.wait_for_target()


def list_pids(c: ChangingCluster, kind: str = "") -> dict[str, int]:
    pids = ((node.name, name, pid) for node in c.list_running() for name, pid in node.pids().items())
    return {f"{node} {name}": pid for node, name, pid in pids if name.startswith(kind)}


def reject_wrong_names(c: ChangingCluster) -> None:
    assert "there is no node n9" in run_command(c["n0"], "replace", "n9", code=2)
    assert "n1 is not a spare; use n3" in run_command(c["n0"], "replace", "n2", "n1", code=2)
    assert "n3 is a spare" in run_command(c["n0"], "replace", "n3", code=2)
    assert "the only etcd member" in run_command(c["n0"], "replace", "n0", code=1)
    plan = json.loads(c["n0"].cli("replace", "n2", "--dry-run", "-o", "json").stdout)
    assert (plan["new"], plan["components"]) == ("n3", ["service/idle", "rank/serve/1"])
    assert (plan["needs_drain"], plan["has_outage"], plan["replaced"]) == (True, True, False)
    assert not c["n0"].status()["operator_requests"]


def replace_a_lost_node_by_itself(c: ChangingCluster) -> None:
    c.change({SEQS: 16, "services.idle.argv": ["sleep", 1002]})
    c.apply()
    c.power_off("n2")
    wait_for_ranks(c, "n1", "n3")
    c.wait_for_target("service/idle", node="n3", revision=1, pending=True)
    c.wait_for_target(revision=1, pending=True)
    assert "--max-num-seqs 8" in read_command_line(c["n3"].pids()["rank/serve/1"])
    assert "sleep 1001" in read_command_line(c["n3"].pids()["service/idle"])
    c.wait_for_event("n1", "n3 has its roles now (automatic)")
    c.wait_for_status("n1", "SERVING", "n3 has replaced n2", "spare n2 is not available it is absent")
    c.wait("no problems", lambda: not c["n0"].status()["problems"])
    output = c.apply()
    assert "no change" in output
    assert "n3 has the roles of n2" in output


def bring_the_lost_node_back(c: ChangingCluster) -> None:
    pids = list_pids(c)
    c["n2"].start()
    wait_for_spares(c, n2="")
    assert list_pids(c) == pids
    assert not c["n2"].left()


def replace_the_running_node_of_rank_0(c: ChangingCluster) -> None:
    assert "n1 is drained first" in run_command(c["n3"], "replace", "n1", "n2")
    wait_for_ranks(c, "n2", "n3")
    assert f"--data-parallel-address {address(2)}" in read_command_line(c["n3"].pids()["rank/serve/1"])
    wait_for_spares(c, n1="it is stopped by an operator")
    run_command(c["n0"], "start", "n1")
    wait_for_spares(c, n1="")
    assert get_spares(c)["successors"] == {"n1": "n2", "n2": "n3"}


def lose_the_data_of_etcd(c: ChangingCluster) -> None:
    pids = list_pids(c, "rank")
    c["n3"].kill()
    c.power_off("n0")
    shutil.rmtree(c["n0"].home)
    c["n0"].start()
    c["n3"].start()
    c.wait("the replacements", lambda: get_spares(c).get("successors") == {"n1": "n2", "n2": "n3"}, 120)
    c.wait_for_target(revision=1)
    assert list_pids(c, "rank") == pids


def replace_a_successor_that_is_cut_off(c: ChangingCluster) -> None:
    daemon = c["n3"].process
    assert daemon is not None
    os.kill(daemon.pid, signal.SIGSTOP)
    try:
        c.wait_for_status("n0", "n3 is not replaced by itself its components still accept connections")
        assert "still accept connections" in run_command(c["n0"], "replace", "n3", code=1)
        run_command(c["n0"], "replace", "n3", "--force")
        c.wait("the rank", lambda: c["n1"].status()["ready"] and c["n2"].status()["ready"], 120)
        pids = c["n1"].pids() | c["n2"].pids()
    finally:
        os.kill(daemon.pid, signal.SIGCONT)
    wait_for_spares(c, n3="")
    assert not c["n3"].left()
    assert c["n1"].pids() | c["n2"].pids() == pids


def write_the_successors_into_the_file(c: ChangingCluster) -> None:
    pids = list_pids(c)
    c.change({"groups.serve.ranks": {"n2": 1, "n1": 1}, "services.idle.nodes": ["n1"]})
    c.apply()
    assert list_pids(c) == pids
    assert get_spares(c)["successors"] == {}
    run_command(c["n0"], "rollout")
    wait_for_ranks(c, "n2", "n1")


def leave_a_node_alone_that_was_shut_down(c: ChangingCluster) -> None:
    assert c["n1"].stop() == 0
    c.wait_for_status("n0", "n1 is not replaced by itself it was shut down gracefully")
    c["n1"].start()
    wait_for_ranks(c, "n2", "n1")
    c.power_off("n1")
    # The period since the first replacement is not over.
    c.wait("the time", lambda: (get_spares(c)["lost"].get("n1", {}).get("due_in_s") or 0) > 1800)
    c.wait_for_status("n0", "n3 replaces n1 automatically in")
