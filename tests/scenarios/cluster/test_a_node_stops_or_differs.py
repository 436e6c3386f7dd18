"""Two nodes run one group. One of them stops or is lost, has other facts, or finds the data of a later version."""

from __future__ import annotations

import base64
import json
import os
import signal
from typing import Any

import pytest

from tests.support import future
from tests.support.cluster import cluster
from tests.support.cluster_file import (
    DEFAULT_WORKER_TIMES,
    RARE_TESTS,
    STORE,
    cluster_file,
    fake_group,
    free_everywhere,
)
from tests.support.etcd import encoded, post
from tests.support.etcd_nodes import run_only_etcd
from tests.support.keys import etcd_url, record_key, stored
from tests.support.revisions import apply_edit, run_command
from tests.support.shared_stack import shared_stack
from tests.support.split_ranks import add_ray_group, build_split_group
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

BY_NAME = ("start-times.json", "rank-starts.json", "good-starts.json")
"""The keys of these files are names."""


@shared_stack
def nodes():
    with cluster(cluster_file(2, restarts={"group_max_delay": "1s", "limit": 20}), 2) as running:
        yield running


def kill_rank(nodes, index):
    os.kill(nodes[f"n{index}"].component(f"rank/serve/{index}")["pid"], signal.SIGKILL)


def wait_for_generation(nodes, generation):
    nodes.wait(f"generation {generation}", lambda: nodes.get_generations() == {(generation, "running")}, 120)
    nodes.wait_ready()
    nodes.wait("the closed incident", lambda: stored(nodes["n0"], "serve")["incident"] is None, 120)


def test_a_node_with_different_facts_is_named_by_the_others() -> None:
    """Two daemons with the same cluster file, which gives the ranks of one node another seed."""
    with cluster(cluster_file(2, cache=True).changed({"nodes.n1.env.PYTHONHASHSEED": "7"}), 2, start=False) as found:
        for node in found.nodes.values():
            run_only_etcd(node)
        found.start()

        def get_peer() -> dict[str, Any]:
            peer: dict[str, Any] = found["n0"].status().get("peers", {}).get("n1", {})
            return peer

        found.wait("what differs", lambda: get_peer().get("differences"), 120)
        assert get_peer()["differences"] == ["PYTHONHASHSEED of serve 7 instead of 0"]
        found.wait("its clock", lambda: get_peer()["clock_offset_s"] is not None, 60)
        assert abs(get_peer()["clock_offset_s"]) < 1.0
        done = found["n0"].cli("check", "-o", "json")
        checks = [(c["name"], c["severity"], c["message"]) for c in json.loads(done.stdout)["checks"]]
        assert ("other nodes", "warning", "n1 has PYTHONHASHSEED of serve 7 instead of 0") in checks
        # the ranks would not find each other's cache blocks
        assert done.returncode == 1
        assert [v for name, v, _ in checks if name in ("hash seed", "clocks of other nodes")] == ["blocker", "good"]


def test_the_port_of_its_worker_shows_the_loss_of_a_node_whose_ranks_have_none():
    first = free_everywhere(2, 6)
    pair, devices = {"n0": 1, "n1": 1}, {"n0": [1], "n1": [1]}
    groups = {
        "serve": fake_group({"n0": 1}, first + 4, cache=True),
        "headless": fake_group(pair, first + 5, cache=True, mode="headless", devices=devices),
        "split": build_split_group(2, [2], kv_connector=STORE),
    }
    on_both_nodes = ("headless", "split", "ray")
    file = add_ray_group(cluster_file(2, cache=True, first=first, groups=groups, checks=RARE_TESTS), device=3)
    with cluster(file.changed(DEFAULT_WORKER_TIMES), 2, ready=True) as nodes:
        for node in nodes.nodes.values():
            done = node.cli("verify", timeout=300)
            assert done.returncode == 0, done.stdout + done.stderr
        generations = {group: nodes.get_running_generation(group) for group in ("serve", *on_both_nodes)}
        before = nodes.pids("rank") | nodes.pids("service")

        def is_waiting(group):
            found = nodes["n0"].status()["groups"][group]
            return found["state"] == "stopping" and any("n1" in awaited for awaited in found["waiting_for"])

        nodes["n1"].kill_everything()
        nodes.wait("groups that wait for n1", lambda: all(map(is_waiting, on_both_nodes)))
        nodes.wait("the end of the rank", lambda: not nodes["n0"].pids()["rank/ray/0"])
        nodes["n1"].start()
        nodes.wait("their restarts", lambda: nodes.is_serving(*generations), 120)
        for group, generation in generations.items():
            assert nodes.get_running_generation(group) == generation + (group in on_both_nodes)
        after = nodes.pids()
        assert [name for name in before if after[name] == before[name]] == ["n0 rank/serve/0"]
        assert "n1" in nodes["n0"].get_restart_cause("ray")


def test_the_nodes_see_each_other(nodes):
    for name, other in (("n0", "n1"), ("n1", "n0")):
        node = nodes[name]
        ready = dict.fromkeys(nodes.nodes, "ready")
        node.wait("all phases", lambda node=node, ready=ready: node.status()["groups"]["serve"]["phases"] == ready)
        peers = node.status()["peers"]
        assert [(peer, view["up"], view["differences"]) for peer, view in peers.items()] == [(other, True, [])]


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


def test_both_nodes_continue_with_the_data_of_a_later_version(nodes):
    """They find unknown fields, reasons and event types in everything that they have stored."""
    both = first, second = nodes["n0"], nodes["n1"]
    generation = nodes.get_running_generation()
    logged = {node: len(node.output.read_text()) for node in both}
    kill_rank(nodes, 1)
    wait_for_generation(nodes, generation + 1)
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
    put(first, record_key(first, "serve"), record | {"generation": generation + 2, "state": "stopping"})
    wait_for_generation(nodes, generation + 2)
    assert stored(first, "serve")["cause"]["reason"] == future.REASON
    kill_rank(nodes, 0)
    wait_for_generation(nodes, generation + 3)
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
        output = node.output.read_text()[logged[node] :]
        assert [word for word in ("ignored", "lost data", "Traceback") if word in output] == []
    assert not [*first.dir.rglob("*.unreadable*"), *first.dir.rglob("*.corrupt*")]


def test_a_record_of_a_higher_format_is_left_unchanged(nodes):
    first = nodes["n0"]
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


def test_a_restart_continues_after_a_daemon_is_killed_in_its_middle(nodes):
    generation, etcd = nodes.get_running_generation(), nodes.pids("etcd")
    second = nodes["n1"]
    kill_rank(nodes, 0)
    second.wait("the restart", lambda: second.status()["groups"]["serve"]["generation"] > generation)
    second.kill()
    second.start()
    wait_for_generation(nodes, generation + 1)
    assert nodes.pids("etcd") == etcd


def test_a_node_that_shuts_down_is_awaited_and_named(nodes):
    generation = nodes.get_running_generation()
    assert (nodes["n1"].stop(), nodes["n1"].left()) == (0, [])

    def is_named():
        group = nodes["n0"].status()["groups"]["serve"]
        return group["state"] == "stopping" and any("n1" in awaited for awaited in group["waiting_for"])

    nodes.wait("a group that waits for n1", is_named)
    nodes.wait("the cause", lambda: "shut" in nodes["n0"].status()["groups"]["serve"]["cause"])
    nodes["n1"].start()
    wait_for_generation(nodes, generation + 1)


def test_another_node_is_stopped_and_started_but_not_fenced_while_its_daemon_runs(nodes):
    first = nodes["n0"]
    generation, etcd = nodes.get_running_generation(), nodes.pids("etcd")
    run_command(first, "stop", "n1")
    nodes.wait("its stop", lambda: first.status()["groups"]["serve"]["phases"].get("n1") == "stopped")
    refused = first.cli("fence", "n1", "--confirm-off")
    assert (refused.returncode, "n1" in refused.stderr) == (1, True)
    run_command(first, "start", "n1")
    nodes.wait("its start", lambda: nodes.is_serving() and nodes.get_running_generation() > generation, 90)
    assert nodes.pids("etcd") == etcd
