"""The two nodes of a group are upgraded in turn, and the group restarts in between."""

from __future__ import annotations

import base64
import json
import os
import signal

import psutil
import pytest

from tests.support.cluster_file import address, cluster_file, free_everywhere
from tests.support.etcd import encoded, post
from tests.support.revisions import apply_changes, read_file, run_command
from tests.support.steady_client import SteadyClient
from tests.support.waiting import repeat_for
from tests.upgrade.upgraded_node import list_lost_events, list_pending, start_old_cluster
from yrnode import __version__

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]

PAUSE_REASON = "paused-by-the-new-version"
FREEZE_S = 2.5
"""Shorter than what remains of a daemon's lease."""


def read_history(cluster, name):
    """Return all values that a key of the cluster has had, oldest first."""
    # No daemon is asked, because it may be frozen.
    file = read_file(cluster["n0"])
    url = f"http://{address(0)}:{file['etcd']['client_port']}"
    request = {"key": encoded(f"/yrnode/{file['cluster']}/{name}")}
    values = []
    for _ in range(1000):
        found = post(url, "kv/range", request, 30).get("kvs")
        if not found:
            return values[::-1]
        values.append(json.loads(base64.b64decode(found[0]["value"])))
        request["revision"] = int(found[0]["mod_revision"]) - 1
    raise AssertionError(f"{name} was written too often")


def read_command(cluster):
    """Return the names of the flags and variables, which are the same for all ranks."""
    ranks = [psutil.Process(pid) for pid in cluster.pids("rank").values()]
    commands = ({*(word for word in rank.cmdline() if word.startswith("--")), *rank.environ()} for rank in ranks)
    first, second = commands
    assert first == second
    return first


def restart_group(cluster, writer, other):
    """Kill a rank so that `writer` most probably starts the next generation. Return the node that has done it.

    The daemons are frozen in turn, so that `writer` is the last to become clean, and the first to see that all are.
    """
    cluster.wait("service", cluster.is_serving, 120)
    generation = cluster.get_running_generation() + 1
    rank = cluster[other].pids()[f"rank/serve/{other[1:]}"]
    first, last = cluster[other].process, cluster[writer].process

    def wait_briefly(key, **expected):
        for _ in repeat_for(FREEZE_S):
            value = read_history(cluster, f"groups/serve/{key}")[-1]
            if value["generation"] == generation and value.items() >= expected.items():
                return

    try:
        last.send_signal(signal.SIGSTOP)
        os.kill(rank, signal.SIGKILL)
        wait_briefly(f"phases/{other}", phase="clean")
        first.send_signal(signal.SIGSTOP)
        last.send_signal(signal.SIGCONT)
        wait_briefly("record", state="running")
    finally:
        first.send_signal(signal.SIGCONT)
        last.send_signal(signal.SIGCONT)
    cluster.wait("restart", lambda: min(cluster.get_generations())[0] >= generation and cluster.is_serving(), 180)
    cluster.wait("end of the incident", lambda: not any(n.status()["incidents"] for n in cluster.nodes.values()))
    assert cluster.get_running_generation() == generation
    records = read_history(cluster, "groups/serve/record")
    return next(r["written_by"] for r in records if (r["generation"], r["state"]) == (generation, "running"))


def assert_restarts_with(command, cluster, writer, other):
    for _ in range(4):
        has_written = restart_group(cluster, writer, other) == writer
        assert read_command(cluster) == command
        if has_written:
            return
    pytest.fail(f"{writer} has never started the group")


def assert_serves_through_new_relay(node):
    pid = node.pids()["router"]
    run_command(node, "restart", "router")
    node.wait("a new relay", lambda: node.pids()["router"] not in (pid, None))
    node.wait_ready()
    with SteadyClient(node.status()["router"]["url"]) as client:
        node.wait("requests", lambda: client.completed > 5)
    client.assert_nothing_lost()


def test_a_group_on_an_old_and_a_new_node_restarts_with_equal_commands():
    router = {"node": "n0", "kind": "relay", "port": free_everywhere(2), "groups": ["serve"]}
    file = cluster_file(2, router=router, restarts={"group_max_delay": "1s", "limit": 20})
    with start_old_cluster(file, 2) as cluster:
        command = read_command(cluster)
        etcd = cluster.pids("etcd")
        new, old = cluster["n0"], cluster["n1"]

        with SteadyClient(new.status()["router"]["url"]) as client:
            new.wait("requests", lambda: client.completed > 5)
            new.upgrade()
            versions = {old.status()["version"]: ["n1"], __version__: ["n0"]}
            cluster.wait(
                "both versions", lambda: all(n.status()["versions"]["nodes"] == versions for n in (new, old))
            )
        client.assert_nothing_lost()
        assert_restarts_with(command, cluster, "n0", "n1")
        assert_restarts_with(command, cluster, "n1", "n0")
        assert_serves_through_new_relay(new)

        run_command(new, "pause", "serve", "--reason", PAUSE_REASON)
        old.wait("the pause", lambda: PAUSE_REASON in old.cli("status").stdout)
        run_command(old, "resume", "serve")
        new.wait("its end", lambda: PAUSE_REASON not in new.cli("status").stdout)

        run_command(old, "stop", "serve", "--drain")
        cluster.wait("the stop", lambda: not any(cluster.pids("rank").values()))
        run_command(new, "start", "serve")
        cluster.wait("service", lambda: all(cluster.pids("rank").values()) and cluster.is_serving(), 120)

        assert "no change" in run_command(new, "apply")
        changes = {"warn_only": ["connections"]}
        text = new.config.read_text()
        refusal = apply_changes(new, changes, code=1)
        assert f"on n1; {__version__} on n0" in refusal
        new.config.write_text(text)

        events = old.events()
        ranks = cluster.pids("rank")
        old.upgrade(signal.SIGKILL)
        assert list_lost_events(events, old) == []
        cluster.wait("one version", lambda: new.status()["versions"]["nodes"] == {__version__: ["n0", "n1"]})
        assert "accepted by 2 of 2 nodes" in apply_changes(new, changes)
        assert list_pending(new) == []
        assert cluster.pids("rank") == ranks
        assert cluster.pids("etcd") == etcd
        states = [(r["generation"], r["state"] == "running") for r in read_history(cluster, "groups/serve/record")]
        assert states == sorted(states)
