"""Real members on hosts that have an etcd of their own beside that of the extra `local`."""

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file
from tests.support.etcd import ETCD_34, ETCD_35, WHEEL_ETCD, encoded, post, read_version
from tests.support.etcd_nodes import NODES, has_all_members, has_saved_membership, url
from tests.support.node import RunningNode
from tests.support.releases import LAST_RELEASE, build_release

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(ETCD_35 == WHEEL_ETCD or not ETCD_34.exists(), reason="needs Debian's etcd 3.4 and 3.5"),
]
KEY = {"key": encoded("kept")}


def build_path(*programs):
    """It begins as in an activated environment."""
    return ":".join(str(program.parent) for program in (WHEEL_ETCD, *programs))


def build_file(members):
    return cluster_file(3).changed({"etcd.nodes": members, "groups.serve.ranks": {"n0": 1}})


def read_running_version(node):
    return post(url(node), "maintenance/status", {})["version"]


def list_notices(node):
    return [(notice["kind"], notice["nodes"]) for notice in node.status()["config"]["notices"]]


def test_three_members_run_the_etcd_of_the_site(monkeypatch):
    monkeypatch.setenv("PATH", build_path(ETCD_35))
    with cluster(build_file(NODES), 3, ready=True) as c:
        assert {read_running_version(c[name]) for name in NODES} == {read_version(ETCD_35)}
        assert f"good      etcd version: {read_version(ETCD_35)}" in c["n0"].cli("check", "--quick").stdout
        assert list_notices(c["n0"]) == []


def test_several_members_of_the_wheel_are_shown_until_the_advice_is_followed(monkeypatch):
    monkeypatch.setenv("PATH", build_path())
    file = cluster_file(3)
    with cluster(file, 3, start=False) as c:
        first = c["n0"]
        first.start()
        c["n1"].start()
        # This one could not join a cluster of 3.5.
        c["n2"].start({"PATH": build_path(ETCD_34)})
        c.wait_ready()
        first.wait_for_etcd()
        assert list_notices(first) == []
        ranks = c.pids("rank")

        def roll_out(changes):
            first.config.write_text(str(file.changed({"etcd.nodes": NODES, **changes})))
            done = first.cli("apply", "--yes", "--rollout", timeout=180)
            assert done.returncode == 0, done
            c.wait("three members", lambda: has_all_members(c))
            return done.stdout + done.stderr

        assert "etcd on n0 is 3.5.1: several members of it can lose committed data" in roll_out({})
        c.wait("the notice", lambda: all(list_notices(c[name]) == [("lossy-etcd", list(NODES))] for name in NODES))
        assert "etcd on n0, n1, n2 is 3.5.1, which can lose committed data" in first.cli("status").stdout
        assert "etcd on n2 is 3.5.1" in first.output.read_text()

        roll_out({"bin.etcd": ETCD_35})
        c.wait("no notice", lambda: not any(list_notices(c[name]) for name in NODES))
        assert {read_running_version(c[name]) for name in NODES} == {read_version(ETCD_35)}
        assert c.pids("rank") == ranks


@pytest.mark.release
def test_after_an_upgrade_a_member_moves_to_the_etcd_of_the_site_at_its_next_start(monkeypatch):
    earlier = build_release(LAST_RELEASE) / "yrnode"
    monkeypatch.setenv("PATH", build_path())
    # With a second node, etcd listens on the address of the first.
    with cluster(build_file(["n0"]), 1, start=False) as c:
        node = c["n0"]
        node.program = earlier
        node.start()
        node.wait_ready()
        node.wait("the saved membership", lambda: has_saved_membership(node))
        assert read_running_version(node) == "3.5.1"
        post(url(node), "kv/put", KEY)
        pids = node.pids()

        node.kill()
        monkeypatch.setenv("PATH", build_path(ETCD_35))
        node.program = RunningNode.program
        node.start()
        node.wait_ready()
        node.wait_for_etcd()
        assert node.pids() == pids
        assert list_notices(node) == []

        done = node.cli("restart", "etcd", "--yes")
        assert done.returncode == 0, done
        node.wait("another etcd", lambda: node.pids()["etcd"] not in (pids["etcd"], None))
        node.wait_ready()
        assert read_running_version(node) == read_version(ETCD_35)
        assert post(url(node), "kv/range", KEY)["count"] == "1"
        assert node.pids()["rank/serve/0"] == pids["rank/serve/0"]
