"""A rollout returns early if its start is stuck, but not while a rank compiles."""

import json
import re
import subprocess
import sys

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file, free_everywhere
from tests.support.revisions import change_file

STUCK_AFTER_S = 20
WINDOWS = {
    "yrnode.programs.vllm.checks.canary.FIRST_CANARY_TIMEOUT_S": 5,
    "yrnode.programs.vllm.checks.canary.MAX_RETRY_DELAY_S": 5,
    "yrnode.policy.ranks.stuck_starts.SHOWN_AFTER_S": 5,
    "yrnode.policy.ranks.stuck_starts.STUCK_AFTER_S": STUCK_AFTER_S,
    "yrnode.explain.incidents.group_incident.OVERDUE_MARGIN_S": 5,
}
pytestmark = [pytest.mark.long, pytest.mark.timeout(1200), pytest.mark.windows(WINDOWS)]


def start_cluster(groups):
    first = free_everywhere(2, 5)
    groups = {name: {"model": "demo", "port": first + 4, **group} for name, group in groups.items()}
    checks = {"rank.canary": {"timeout": "4s"}}
    return cluster(cluster_file(2, first=first, groups=groups, checks=checks), 2, ready=True)


def roll_out(nodes, group, faults, watch):
    """Give the ranks this directory of faults. Return the exit code and the output of the command."""
    node = nodes["n0"]
    nodes.wait(
        "a measured start",
        lambda: all(n.status()["groups"].get(group, {}).get("typical_start_s", 1) for n in nodes.nodes.values()),
    )
    change_file(node, {f"groups.{group}.args.fake-faults": faults})
    words = ["apply", "--rollout", "--yes", "--config", node.config, "--node", "n0"]
    argv = [sys.executable, "-m", "yrnode", *words]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as command:
        try:
            for _ in range(900):
                watch(node.status())
                if has_ended(command):
                    break
        finally:
            command.kill()
        return command.wait(), command.stdout.read()


def has_ended(command):
    try:
        return command.wait(1) is not None
    except subprocess.TimeoutExpired:
        return False


def test_a_stuck_transfer_returns_with_the_error_of_the_peer_on_another_node(tmp_path):
    (tmp_path / "0.transfer").write_text("lasting hang")
    connector = {"kv_connector": {"mooncake": {}}}
    groups = {
        "pre": {"ranks": {"n0": 1}, "role": "producer", "peer": "dec", **connector},
        "dec": {"ranks": {"n1": 1}, "role": "consumer", "peer": "pre", **connector},
    }
    seen = set()

    def watch(status):
        seen.update((item["kind"], item.get("node")) for item in status["problems"] + status["incidents"])
        with (nodes.dir / "n0/log/rank-pre-0.log").open("a") as log:
            log.write("ERROR 05-02 10:11:12 [connector.py:412] no route to the decode rank\n")

    with start_cluster(groups) as nodes:
        code, output = roll_out(nodes, "dec", tmp_path, watch)
        assert code == 1, output
        assert re.search(r"check canary keeps failing .* on n0 logs: .*no route.* rolls back to revision 1", output)
        assert {("start-stuck", "n1"), ("logged-error", "n0"), ("slow-recovery", None)} <= seen
        nodes.wait("the end", lambda: nodes.is_serving("dec") and not nodes["n0"].status()["incidents"])
        (incident,) = json.loads(nodes["n0"].get("/incidents")[1])
        assert (incident["name"], incident["kind"]) == ("dec/2", "start-failed")


def test_a_slow_start_causes_no_return_and_no_call_for_action(tmp_path):
    """One rank compiles, and the other one waits for it."""
    (tmp_path / "1.worker").write_text("lasting spin")
    lengths = []

    def watch(status):
        assert not [item for item in status["problems"] + status["incidents"] if item["advice"]["action_needed"]]
        lengths.extend(incident["duration_s"] for incident in status["incidents"])
        if max(lengths, default=0) > 2 * STUCK_AFTER_S:
            (tmp_path / "1.worker").unlink(missing_ok=True)

    args = {"fake-handshake-timeout": 900}
    with start_cluster({"serve": {"ranks": {"n0": 1, "n1": 1}, "args": args}}) as nodes:
        code, output = roll_out(nodes, "serve", tmp_path, watch)
        print(output)
        assert (code, nodes.get_running_generation(), bool(lengths)) == (0, 2, True), output
