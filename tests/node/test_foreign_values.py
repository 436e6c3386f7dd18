"""Invalid values, which every user can write to an etcd without certificates, do not prevent recovery or requests."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url, record_key, reset_failures, stored
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import apply_edit
from yrnode.model.limits import END

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

RANK = "rank/serve/0"


@pytest.fixture(scope="module")
def shared_node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1, cache=True), ready=True) as node:
        yield node


@pytest.fixture
def node(shared_node: RunningNode) -> RunningNode:
    shared_node.wait_ready()
    reset_failures(shared_node)
    return shared_node


def put(node: RunningNode, key: str, value: str) -> None:
    """Write a key of the cluster, without yrnode's client."""
    root = f"/yrnode/{node.status()['cluster']}/"
    post(etcd_url(node), "kv/put", {"key": encoded(root + key), "value": encoded(value)})


def test_a_killed_rank_recovers_and_the_status_can_be_shown(node: RunningNode) -> None:
    values = {
        "requests/x": '{"seq":1e999}',
        "requests/y": '{"seq":1,"requested_at":1e300,"paused":true}',
        "requests/serve": '{"seq":1e999}',
        "requests/all": '{"seq":1,"requested_at":1e300,"paused":true}',
        "nodes/ghost": '{"daemon_id":"a","protocol_version":99}',
        "groups/serve/record": '{"generation":1e999}',
        "data-id": "x" * 5000,
    }
    for key, value in values.items():
        put(node, key, value)
    node.wait("all values are read", lambda: "nodes/ghost" in node.output.read_text())
    pid = node.component(RANK)["pid"]
    os.kill(pid, signal.SIGKILL)
    node.wait("a new instance", lambda: (c := node.component(RANK)).get("state") == "ready" and c["pid"] != pid)
    status = node.wait_ready()
    assert (status["failed_tasks"], status["etcd"]["postponed"], status["operator_requests"]) == ({}, [], {})
    assert node.get("/metrics")[0] == 200
    done = node.cli("status")
    assert (done.returncode, done.stderr) == (0, "")


def test_a_record_with_a_far_higher_generation_is_replaced(node: RunningNode) -> None:
    record = stored(node, "serve") | {"generation": END - 1, "state": "failed"}
    post(etcd_url(node), "kv/put", {"key": encoded(record_key(node, "serve")), "value": encoded(json.dumps(record))})
    node.wait("the previous record", lambda: stored(node, "serve")["generation"] < 1000, 30)


@pytest.mark.parametrize("value", ['{"id":"../x"}', '{"id":"999999999-00000000"}'])
def test_a_damaged_current_revision_is_replaced(node: RunningNode, value: str) -> None:
    number, restored = node.status()["config"]["revision"], len(node.find_events("revision-restored"))
    put(node, "config", value)
    node.wait("the previous revision", lambda: len(node.find_events("revision-restored")) > restored)
    assert f"revision {number + 1} is current" in apply_edit(node, "groups:", "# edited\ngroups:")


def test_the_last_sequence_number_blocks_no_later_request(node: RunningNode) -> None:
    put(node, "requests/serve", json.dumps({"seq": END - 1, "should_run": False}))
    assert node.cli("stop", "serve", "--yes").returncode == 0
    node.wait("the group stopped", lambda: node.component(RANK).get("state") == "stopped")
    assert node.cli("start", "serve", "--yes").returncode == 0
    node.wait_ready()


def test_a_huge_request_does_not_start_a_stopped_worker(node: RunningNode) -> None:
    assert node.cli("stop", "worker", "--yes").returncode == 0
    put(
        node,
        "requests/all",
        json.dumps({"seq": 1, "should_run": True, "requested_by": "x", "reason": "A" * 1_200_000}),
    )
    put(
        node,
        "requests/big",
        json.dumps({"seq": 1, "should_run": True, "requested_by": "x", "reason": "A" * 1_200_000}),
    )
    node.wait("the worker stopped", lambda: node.component("worker").get("state") == "stopped")
    node.kill()
    node.start()
    node.wait("another daemon", lambda: node.component("etcd").get("state") == "ready")
    worker = node.component("worker")
    assert (worker["state"], worker["should_run"]) == ("stopped", False)
    assert (node.home / "operator-requests.json").stat().st_size < 10_000
    assert node.cli("start", "worker", "--yes").returncode == 0
    node.wait_ready()
