"""The two nodes of a group are upgraded in turn, and the first one is downgraded in between."""

from __future__ import annotations

import base64
import json
import os
import signal

import psutil
import pytest

from tests.support.cluster_file import cluster_file
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url
from tests.support.releases import FORMAT_2, VERSION_0_2_0, VERSION_0_3_0, VERSION_0_4_0, VERSION_0_5_0, VERSIONS
from tests.support.revisions import apply_changes, run_command
from tests.upgrade.upgraded_node import list_lost_events, start_old_cluster
from yrnode import __version__

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]

PAUSE_REASON = "paused-by-the-new-version"
NEW_SETTINGS = {
    FORMAT_2: ("0.2.0", {("checks", "rank.canary", "mode"): "off"}),
    VERSION_0_2_0: ("0.3.0", {"nodes.n0.ssh": "npu1"}),
    VERSION_0_3_0: ("0.4.0", {"deploy.python": "python3"}),
    VERSION_0_4_0: ("0.5.0", {"warn_only": ["connections"]}),
    VERSION_0_5_0: ("0.6.0", {"router": {"node": "n0", "kind": "relay", "gateways": ["10.0.0.5"]}}),
}
"""By a release: the version that accepts it first, and an edit that the release rejects."""
ADDED = {release: set() for release in VERSIONS} | {FORMAT_2: {"VLLM_HOST_IP", "--enable-mfu-metrics"}}
"""What ranks get since each release."""


def read_history(cluster, name):
    """Return all values that a key of the cluster has had, oldest first."""
    node = cluster["n0"]
    request = {"key": encoded(f"/yrnode/{node.status()['cluster']}/{name}")}
    values = []
    for _ in range(1000):
        found = post(etcd_url(node), "kv/range", request, 30).get("kvs")
        if not found:
            return values[::-1]
        values.append(json.loads(base64.b64decode(found[0]["value"])))
        request["revision"] = int(found[0]["mod_revision"]) - 1
    raise AssertionError(f"{name} was written too often")


def read_versions(cluster):
    return [value["version"] for value in read_history(cluster, "version")]


def list_stored_versions(release):
    return [] if release == FORMAT_2 else [VERSIONS[release]]


def read_command(cluster):
    """Return the names of the flags and variables, which are the same for all ranks."""
    ranks = [psutil.Process(pid) for pid in cluster.pids("rank").values()]
    commands = ({*(word for word in rank.cmdline() if word.startswith("--")), *rank.environ()} for rank in ranks)
    # The deprecated names only repeat the marks of an instance, which vLLM does not read.
    # PYTHONPATH names the plug-in, which each upgraded node gives to its own ranks at once.
    first, second = (command - {"PYTHONPATH"} for command in commands)
    assert first == second
    return first


def kill_rank(cluster, name):
    """Wait for exactly one restart, and return the flags and variables that all ranks then have."""
    cluster.wait("service", cluster.is_serving, 120)
    generation = cluster.get_running_generation() + 1
    os.kill(cluster[name].pids()[f"rank/serve/{name[1:]}"], signal.SIGKILL)
    cluster.wait("restart", lambda: min(cluster.get_generations())[0] >= generation and cluster.is_serving(), 180)
    cluster.wait("end of the incident", lambda: not any(n.status()["incidents"] for n in cluster.nodes.values()))
    assert cluster.get_running_generation() == generation
    return read_command(cluster)


def check_mixed_state(cluster, release, upgraded, waiting):
    observer = cluster[upgraded]
    expected = {VERSIONS[release]: [waiting], __version__: [upgraded]}
    cluster.wait("mixed versions", lambda: observer.status()["versions"]["nodes"] == expected)
    versions = observer.status()["versions"]
    assert (versions["reached"], versions["waits_for"]) == (VERSIONS[release], [waiting])
    assert any("ranks of serve" in work for work in versions["postponed"]) == bool(ADDED[release])
    line = f"waits for {waiting}; when no node runs {VERSIONS[release]} any more"
    assert line in " ".join(observer.cli("status").stdout.split())


@pytest.mark.parametrize(
    "release", [pytest.param(each, marks=pytest.mark.heavy if each == FORMAT_2 else ()) for each in VERSIONS]
)
def test_an_upgrade_with_a_way_back(release):
    """Only the earliest release has cache workers, because it differs most from this version."""
    has_cache = release == FORMAT_2
    paused = "cache" if has_cache else "serve"
    file = cluster_file(2, cache=has_cache, restarts={"group_max_delay": "1s", "limit": 20})
    with start_old_cluster(file, 2, release) as cluster:
        old_command = read_command(cluster)
        others = cluster.pids("worker") | cluster.pids("etcd")
        first, second = cluster["n0"], cluster["n1"]

        first.upgrade()
        check_mixed_state(cluster, release, "n0", "n1")
        assert kill_rank(cluster, "n0") == old_command

        run_command(first, "pause", paused, "--reason", PAUSE_REASON)
        events = first.events()
        first.downgrade()
        assert list_lost_events(events, first) == []
        assert PAUSE_REASON in first.cli("status").stdout
        run_command(first, "resume", paused)

        second.upgrade(signal.SIGKILL)
        check_mixed_state(cluster, release, "n1", "n0")
        assert kill_rank(cluster, "n0") == old_command
        assert read_versions(cluster) == list_stored_versions(release)
        needed, changes = NEW_SETTINGS[release]
        text = second.config.read_text()
        rejection = apply_changes(second, changes, code=2)
        assert f"needs yrnode {needed} on all nodes; it does not run on node n0" in rejection
        second.config.write_text(text)

        events = first.events()
        first.upgrade()
        assert list_lost_events(events, first) == []
        nodes = cluster.nodes.values()
        cluster.wait("the version", lambda: all(n.status()["versions"]["reached"] == __version__ for n in nodes))
        assert read_versions(cluster) == [*list_stored_versions(release), __version__]
        assert "no change" in run_command(second, "apply", "--rollout")
        assert "accepted by 2 of 2 nodes" in apply_changes(second, changes)
        assert read_command(cluster) == old_command
        assert kill_rank(cluster, "n1") == old_command | ADDED[release]

        assert cluster.pids("worker") | cluster.pids("etcd") == others
        states = [(r["generation"], r["state"] == "running") for r in read_history(cluster, "groups/serve/record")]
        assert states == sorted(states)
        assert set(states) == {(generation, runs) for generation in range(1, 5) for runs in (False, True)}
        if has_cache:
            assert {record["generation"] for record in read_history(cluster, "groups/cache/record")} == {1}
