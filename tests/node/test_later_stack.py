"""Two real nodes find unknown fields, reasons and event types in everything that they have stored."""

import base64
import json
import os
import signal

import pytest

from tests.support import future
from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url, record_key, stored
from tests.support.revisions import apply_edit, run_command
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

BY_NAME = ("start-times.json", "rank-starts.json", "good-starts.json")
"""The keys of these files are names."""


def list_values(node):
    """The JSON values of the cluster, by key."""
    listing = post(etcd_url(node), "kv/range", {"key": encoded("/yrnode/"), "range_end": encoded("/yrnode0")})
    values = {base64.b64decode(kv["key"]).decode(): base64.b64decode(kv.get("value", "")) for kv in listing["kvs"]}
    return {key: json.loads(value) for key, value in values.items() if value.startswith(b"{")}


def put(node, key, value):
    post(etcd_url(node), "kv/put", {"key": encoded(key), "value": encoded(json.dumps(value))})


def list_files(node):
    state = [*node.home.glob("*.json"), *node.home.glob("groups/*.json"), *node.home.glob("revisions/*.json")]
    return [*state, *node.home.with_name("run").glob("*.json")]


def kill_rank(nodes, index):
    os.kill(nodes[f"n{index}"].component(f"rank/serve/{index}")["pid"], signal.SIGKILL)


def wait_for_generation(nodes, generation):
    nodes.wait(f"generation {generation}", lambda: nodes.get_generations() == {(generation, "running")}, 120)
    nodes.wait_ready()
    nodes.wait("the closed incident", lambda: stored(nodes["n0"], "serve")["incident"] is None, 120)


def extend_everything(nodes):
    """While no daemon runs."""
    first = nodes["n0"]
    values = {key: value for key, value in list_values(first).items() if "/nodes/" not in key}
    values = {key: value for key, value in values.items() if "/phases/" not in key}
    for key, value in values.items():
        put(first, key, future.extend(value))
    for node in (first, nodes["n1"]):
        for path in list_files(node):
            path.write_text(json.dumps(future.extend(json.loads(path.read_text()), is_table=path.name in BY_NAME)))
        log = node.home / "events.jsonl"
        events = [future.extend(json.loads(line)) for line in log.read_text().splitlines()]
        events[-1]["type"] = future.EVENT_TYPE
        log.write_text("".join(json.dumps(event) + "\n" for event in events))


@pytest.fixture(scope="module")
def nodes():
    with cluster(cluster_file(2), 2, ready=True) as running:
        yield running


def test_both_nodes_continue_with_these_data(nodes):
    both = first, second = nodes["n0"], nodes["n1"]
    kill_rank(nodes, 1)
    wait_for_generation(nodes, 2)
    run_command(first, "pause", "serve", "--yes")
    run_command(first, "resume", "serve", "--yes")
    for node in both:
        files = [node.home / name for name in BY_NAME]
        node.wait("its files", lambda files=files: all(path.exists() for path in files))
    pids = nodes.pids()
    for node in both:
        node.process.send_signal(signal.SIGUSR1)
        node.process.wait(scale(60))
    extend_everything(nodes)
    history = [json.loads(line) for line in (second.home / "events.jsonl").read_text().splitlines()]
    nodes.start()
    nodes.wait_ready()
    assert nodes.pids() == pids

    # A later version restarts the group for a reason of its own.
    record = stored(first, "serve")
    put(first, record_key(first, "serve"), record | {"generation": 3, "state": "stopping"})
    wait_for_generation(nodes, 3)
    assert stored(first, "serve")["cause"]["reason"] == future.REASON
    kill_rank(nodes, 0)
    wait_for_generation(nodes, 4)
    run_command(second, "pause", "serve", "--yes")
    run_command(second, "resume", "serve", "--yes")
    apply_edit(first, "groups:", "# edited\ngroups:")

    served = {(event["seq"], event["type"], event["reason"]) for event in second.events()}
    assert served >= {(event["seq"], event["type"], event["reason"]) for event in history}
    assert future.EVENT_TYPE in run_command(second, "events", "-n", "1000")
    for node in both:
        for command in ("status", "incidents", "starts"):
            run_command(node, command)
        assert node.get("/")[0] == node.get("/metrics")[0] == 200
        assert [word for word in ("ignored", "lost data", "Traceback") if word in node.output.read_text()] == []
    assert not [*first.dir.rglob("*.unreadable*"), *first.dir.rglob("*.corrupt*")]


def test_a_record_of_a_higher_format_is_left_unchanged(nodes):
    first = nodes["n0"]
    nodes.wait_ready()
    key, record = record_key(first, "serve"), stored(first, "serve")
    newer = {"format": 3, "epoch": "seven"}
    put(first, key, newer)
    for node in (first, nodes["n1"]):
        node.wait("the refusal", lambda node=node: node.find_events("protocol-mismatch"))
    assert "it has format 3, and this yrnode reads format 2; upgrade this node" in first.cli("status").stdout
    assert first.cli("stop", "serve", "--yes").returncode != 0
    kill_rank(nodes, 0)
    first.wait("the exit", lambda: first.component("rank/serve/0")["state"] != "ready")
    assert stored(first, "serve") == newer
    put(first, key, record)
    wait_for_generation(nodes, record["generation"] + 1)
    assert not first.find_events("group-record-restored")
