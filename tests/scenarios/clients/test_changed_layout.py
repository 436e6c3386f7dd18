"""Revisions that add and remove nodes, groups and ranks."""

from __future__ import annotations

import re

import pytest

from tests.support import rank_client
from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster, get_config
from tests.support.cluster_file import REMOVED, address, fake_group
from tests.support.revisions import get_target, read_file, run_command

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


def test_nodes_are_added_and_removed() -> None:
    with changing_cluster(3, {"n1": 1}) as c:
        later = c.file["nodes"]["n2"]
        c.change({"nodes.n2": REMOVED})
        c.distribute_file()
        c["n0"].start()
        c["n1"].start()
        c.wait_for_target(good=1)
        c.change({"nodes.n2": later})
        c.run_steps(add_node, remove_node, go_back_to_a_node_that_is_gone)


def add_node(c: ChangingCluster) -> None:
    c.change({"groups.serve.ranks": {"n1": 1, "n2": 1}})
    assert "no response from n2" in c.apply()
    c.restart_by_fault("n1")
    c.write_file("n2")
    c["n2"].start()
    c.wait_for_target(revision=1, pending=True)
    assert "stopped by an operator" not in c["n2"].tail()
    assert not c["n2"].pids()
    run_command(c["n2"], "rollout")
    assert c.pids("rank").keys() == {"n1 rank/serve/0", "n2 rank/serve/1"}


def remove_node(c: ChangingCluster) -> None:
    pids = c.pids()
    state_dir = c.file["nodes"]["n1"]["state_dir"]
    c.change({"nodes.n1": REMOVED, "groups.serve.ranks": {"n2": 1}})
    c.apply()
    c.distribute_file()
    # The comment still names the state_dir, which only these tests set for each node.
    c["n1"].config.write_text(f"{c.file}# state_dir: {state_dir}\n")
    c["n1"].kill()
    c["n1"].start()
    c.wait_for_target(revision=2, pending=True)
    assert c.pids() == pids
    c.restart_by_fault("n1")
    c.wait_for_config(revision=3, unused_nodes=[])
    run_command(c["n0"], "rollout")
    c.wait_for_config(unused_nodes=["n1"])
    c.wait_for_status("n1", "n1 can be switched off")
    assert c.pids("rank").keys() == {"n2 rank/serve/0"}
    assert not c["n1"].left()
    assert c["n1"].stop() == 0
    c.wait("no problems", lambda: not c["n0"].status()["problems"])


def go_back_to_a_node_that_is_gone(c: ChangingCluster) -> None:
    pids = c.pids()
    assert "revision 4 is current" in run_command(c["n0"], "apply", "--revision", "2")
    assert "needs node n1, which is absent" in run_command(c["n0"], "rollout", "--force", code=1)
    assert c.pids() == pids


def test_a_dead_node_and_its_group_are_removed() -> None:
    with changing_cluster(2, {"n0": 1}) as c:
        router = {"node": "n0", "port": c.port + 2, "kind": "relay", "groups": ["serve", "gone"]}
        c.change({"groups.gone": fake_group({"n1": 1}, c.port + 1, args={"max-num-seqs": 8}), "router": router})
        c.distribute_file()
        c.start()
        c.wait_for_target("gone", good=1)
        node, pids = c["n0"], c["n0"].pids()
        c.power_off("n1")
        c.wait("the absence", lambda: not node.status()["peers"]["n1"]["up"])
        run_command(node, "fence", "n1", "--confirm-off")
        c.change({"nodes.n1": REMOVED, "groups.gone": REMOVED, "router.groups": ["serve"]})
        c.apply("--rollout")
        run_command(node, "stop", "gone")
        c.wait("health", lambda: node.status()["service"]["state"] == "serving" and not node.status()["problems"])
        assert node.status()["incidents"] == []
        assert not re.findall(r".*\b(?:gone|n1)\b.*", node.cli("status").stdout + node.get("/metrics")[1])
        assert node.pids() == pids


def test_groups_and_ranks_are_added_and_removed() -> None:
    with changing_cluster(2, {"n1": 1}) as c:
        c.start()
        c.wait_for_target(good=1)
        c.run_steps(
            change_ranks_and_port,
            add_group,
            replace_group,
            add_removed_group_again,
            correct_new_group,
            return_to_other_node,
        )


def change_ranks_and_port(c: ChangingCluster) -> None:
    c.change({"groups.serve.ranks": {"n1": 2}})
    c.change({"groups.serve.port": c.port + 1})
    c.apply("--rollout")
    assert all(rank_client.ask(f"http://{address(1)}:{c.port + rank}", 60)["choices"] for rank in (1, 2))
    run_command(c["n0"], "apply", "--revision", "1", "--rollout")
    c.file = read_file(c["n1"])
    assert c.pids("rank").keys() == {"n1 rank/serve/0"}
    assert rank_client.ask(f"http://{address(1)}:{c.port}", 60)["choices"]


def add_group(c: ChangingCluster) -> None:
    pids = c.pids()
    c.change({"groups.old": fake_group({"n1": 1}, c.port + 3, devices={"n1": [1]})})
    assert "starts now" in c.apply()
    c.wait_for_target("old", revision=4)
    assert pids.items() < c.pids().items()


def replace_group(c: ChangingCluster) -> None:
    pids = c.pids()
    c.change({"groups.old": REMOVED, "groups.new": fake_group({"n1": 1}, c.port + 4, devices={"n1": [1]})})
    output = c.apply()
    assert "runs until: yrnode stop old" in output
    assert "starts when old no longer uses NPU 1" in output
    c["n1"].kill()
    c["n1"].start()
    c.wait_for_target("old", removed=True)
    c.wait_for_status("n0", "NPU 1", "used by old")
    assert {name: pid for name, pid in c.pids().items() if pid} == pids
    assert "first run: yrnode stop old" in run_command(c["n0"], "rollout", "old", code=1)
    run_command(c["n0"], "stop", "old")
    c.wait_for_target("new")
    c.wait("end of old", lambda: not any(get_target(node, "old") for node in c.list_running()))
    c.wait("no problems", lambda: not any(node.status()["problems"] for node in c.list_running()))
    assert c.pids("rank/serve").items() < pids.items()
    assert not re.findall(r'.*[/"]old[/"].*', c["n1"].get("/metrics")[1])


def add_removed_group_again(c: ChangingCluster) -> None:
    c.change({"groups.old": fake_group({"n0": 1}, c.port + 3)})
    assert "yrnode start old" in c.apply()
    run_command(c["n0"], "start", "old")
    c.wait_for_target("old", revision=6)
    assert c.pids("rank/old").keys() == {"n0 rank/old/0"}


def correct_new_group(c: ChangingCluster) -> None:
    c.change({"groups.typo": fake_group({"n0": 1}, c.port + 5, args={"seedz": 1}, devices={"n0": [1]})})
    c.apply()
    c.wait_for_target("typo", progress="failing")
    c.wait_for_status("n1", "seedz")
    c.change({"groups.typo.args.seedz": REMOVED, "groups.typo.args.seed": 1})
    assert "typo: ready with revision 8" in c.apply("--rollout")


def return_to_other_node(c: ChangingCluster) -> None:
    c.change({"groups.serve.ranks": {"n0": 1}, "groups.serve.devices": {"n0": [2]}})
    c.change({SEQS: REMOVED, "groups.serve.args.max-num-seqz": 8})
    assert "nodes.n0" not in c.apply()
    assert "serve rolls back to revision 3" in run_command(c["n1"], "rollout", "serve", "--force", code=1)
    c.wait_for_target(revision=3)
    assert c.pids("rank/serve").keys() == {"n1 rank/serve/0"}


def test_fixed_keys_change_on_stopped_nodes() -> None:
    with changing_cluster(2, {"n0": 1}) as c:
        c.write_file("n0", {"nodes.n1": REMOVED})
        c["n0"].start()
        c.wait_for_target(good=1)
        c.run_steps(add_second_node, forget_a_node)


def apply_on_stopped_n0(c: ChangingCluster) -> None:
    assert c["n0"].stop() == 0
    c.distribute_file()
    run_command(c["n0"], "apply", "--local")
    c["n0"].start()


def add_second_node(c: ChangingCluster) -> None:
    c.change({"groups.serve.ranks": {"n0": 1, "n1": 1}})
    apply_on_stopped_n0(c)
    # The message asks for this on every node.
    assert "no change" in run_command(c["n1"], "apply", "--local")
    c["n1"].start()
    c.wait_for_target(revision=1, pending=True)
    run_command(c["n1"], "rollout")
    assert len(c.pids("rank")) == 2


def forget_a_node(c: ChangingCluster) -> None:
    c.change({f"nodes.{name}.log_dir": f"./{name}/other" for name in c.nodes})
    apply_on_stopped_n0(c)
    c.wait("rejection", lambda: "start it again" in get_config(c["n0"]).get("rejected", {}).get("n1", ""))
    assert c["n1"].stop() == 0
    c["n1"].start()
    c.wait_for_config(revision=3, rejected={})
    c.wait_ready()
    assert list((c.dir / "n1/other").rglob("*serve*"))
