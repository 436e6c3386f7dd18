"""A new cluster has every feature, although one of its nodes has been absent since the first start."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.node import manage
from tests.support.rank_client import check
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import FAKE_PROXY
from tests.support.webhook_receiver import WebhookReceiver

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


@contextlib.contextmanager
def start_without_last_node(file: ClusterFile) -> Iterator[RunningCluster]:
    *present, absent = file["nodes"]
    with manage(RunningCluster(file, present)) as nodes:
        nodes["n0"].wait_ready()
        for node in nodes.nodes.values():
            node.wait_for_etcd()
        yield nodes
        assert not nodes["n0"].status()["peers"][absent]["up"]


def create_file(nodes: int) -> ClusterFile:
    """The group serve on n0, and the group far on the last node."""
    first = free_everywhere(nodes, 6)
    groups = {
        "serve": fake_group({"n0": 1}, first + 4),
        "far": fake_group({f"n{nodes - 1}": 1}, first + 5),
    }
    return cluster_file(nodes, first=first, groups=groups)


def test_notifications_are_sent_and_a_group_is_drained(tmp_path: Path) -> None:
    with WebhookReceiver() as chat, start_without_last_node(create_file(3)) as nodes:
        apply_changes(nodes["n1"], {"notify": chat.build_settings(tmp_path, ["json"])})
        run_command(nodes["n1"], "stop", "serve", "--drain")
        nodes["n0"].wait_for_event("serve", "drained")
        nodes.wait("the stop", lambda: nodes["n0"].component("rank/serve/0")["state"] == "stopped")
        nodes.wait("a notification", chat.list_messages, 120)


def read_hash_seed(nodes: RunningCluster) -> bytes:
    variables = Path(f"/proc/{nodes['n0'].component('rank/serve/0')['pid']}/environ").read_bytes().split(b"\0")
    return next(variable for variable in variables if variable.startswith(b"PYTHONHASHSEED="))


@pytest.mark.heavy
def test_other_blocks_get_another_hash_seed() -> None:
    # The first start of the cache waits for each node with a worker, and a spare has none.
    changes = {"spares": ["n2"], "groups.serve.ranks": {"n0": 1}, **DEFAULT_WORKER_TIMES}
    file = cluster_file(3, cache=True).changed(changes)
    with start_without_last_node(file) as nodes:
        seed, workers = read_hash_seed(nodes), nodes.pids("worker")
        apply_changes(nodes["n1"], {"groups.serve.args.dtype": "float16"})
        run_command(nodes["n1"], "rollout", "serve")
        nodes["n0"].wait_ready()
        assert read_hash_seed(nodes) != seed
        assert nodes.pids("worker") == workers


def test_a_router_that_passes_nothing_on_is_restarted(tmp_path: Path) -> None:
    file = create_file(3)
    router = {"node": "n1", "kind": "ascend-proxy", "script": FAKE_PROXY, "port": free_everywhere(3)}
    changes = {
        "router": router | {"groups": ["serve", "second"], "args": {"fake-hang-file": tmp_path / "hang"}},
        "groups.second": file["groups"]["serve"] | {"ranks": {"n1": 1}},
        "bin.python": "python",
        "checks": {"router.completion": {"period": "1s", "timeout": "2s"}, "rank.progress": {"period": "500ms"}},
    }
    with start_without_last_node(file.changed(changes)) as nodes:
        nodes.wait_ready()
        node, ranks = nodes["n1"], nodes.pids("rank")
        saved = node.home / "remedies.json"
        nodes.wait("a passed test", lambda: saved.exists() and check(node, "completion", "router")[0] == "ok", 120)
        (tmp_path / "hang").touch()
        nodes.wait("the escalation", lambda: node.find_events("remedy-helped"), 240)
        assert nodes.pids("rank") == ranks


def test_etcd_grows_to_the_nodes_that_are_present() -> None:
    with start_without_last_node(create_file(4)) as nodes:
        first = nodes["n0"]
        assert "node n3 is absent" in apply_changes(first, {"etcd.nodes": ["n0", "n1", "n3"]}, code=2)
        apply_changes(first, {"etcd.nodes": ["n0", "n1", "n2"]})
        for name in ("n1", "n2"):
            nodes.wait(f"a member on {name}", lambda name=name: nodes[name].find_events("etcd-member-promoted"), 180)
