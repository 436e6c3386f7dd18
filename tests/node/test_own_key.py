"""A key that was meant to be set is set, also after a restart without it."""

import os
import signal
import sys
import urllib.error

import pytest

from tests.support.node import manage
from tests.support.rank_client import ask, check, url
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import Node, routed_file, running
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("quick_commands")]
KEY = "the-key-of-the-ranks"
RANK = "rank/a/0"
RELAY = {"kind": "relay", "groups": ["a"]}


def request(base, key="", **body):
    """Return the status of the response."""
    try:
        ask(base, scale(60), key=key, **body)
    except urllib.error.HTTPError as e:
        return e.code
    return 200


def assert_needs_key(node):
    for base in (node.router, url(node, RANK)):
        assert (request(base), request(base, KEY)) == (401, 200)


def restart_rank(node):
    pid = node.pids()[RANK]
    os.kill(pid, signal.SIGKILL)
    node.wait("restart", lambda: (rank := node.component(RANK))["state"] == "ready" and rank["pid"] != pid)
    node.wait_members(a="in")


def wait_for_problem(node, text):
    def list_problems():
        return [problem for problem in node.status()["problems"] if problem["kind"] == "refused-settings"]

    node.wait("the problem", lambda: text in str(list_problems()))


def test_the_key_of_the_daemon_is_used_kept_and_replaced():
    with manage(Node(routed_file({"a": {}}, RELAY), "n0"), start=False) as node:
        node.start({"VLLM_API_KEY": KEY})
        node.wait_members(a="in")
        assert_needs_key(node)
        assert node.cli("verify").returncode == 0
        node.kill_everything()
        node.start()
        node.wait_members(a="in")
        assert_needs_key(node)
        wait_for_problem(node, "has vanished from its source")
        assert "has vanished from its source" in apply_changes(node, {"groups.a.args.max-num-seqs": 8}, code=1)
        restart_rank(node)
        assert_needs_key(node)

        node.kill_everything()
        node.start({"VLLM_API_KEY": "the-next-key"})
        node.wait_members(a="in")
        node.wait("the notice", lambda: "has changed in its source" in node.cli("status").stdout)
        assert_needs_key(node)
        assert "removes the API key" in apply_changes(node, {"groups.a.args.max-num-seqz": 8})
        assert "a rolls back to revision 1" in run_command(node, "rollout", "--force", code=1)
        node.wait_members(a="in")
        node.wait_ready()
        for base in (node.router, url(node, RANK)):
            assert [request(base, key) for key in ("", KEY, "the-next-key")] == [401, 401, 200]
        assert node.cli("verify").returncode == 0
        assert KEY not in node.output.read_text() + str(node.status()) + str(node.events())


def test_an_empty_key_is_refused_until_its_file_is_there(tmp_path):
    for name in ("first", "second"):
        (tmp_path / f"{name}.sh").write_text(f"export VLLM_API_KEY=$(cat {tmp_path}/{name})\n")
    file = routed_file({"a": {}}, RELAY).changed({"env_from": [tmp_path / "first.sh"]})
    with manage(Node(file, "n0")) as node:
        assert node.process.wait(scale(60)) == 2
        assert "first.sh:1 gives it no value" in node.output.read_text()
        (tmp_path / "first").write_text(KEY)
        node.start()
        node.wait_members(a="in")
        assert "second.sh:1 gives it" in apply_changes(node, {"env_from": [tmp_path / "second.sh"]}, code=1)
        restart_rank(node)
        assert_needs_key(node)
        (tmp_path / "second").write_text("the-second-key")
        node.wait("acceptance", lambda: not node.status()["config"]["rejected"])
        run_command(node, "rollout")
        assert (request(node.router, KEY), request(node.router, "the-second-key")) == (401, 200)


def test_a_new_model_is_open_only_on_purpose(tmp_path):
    # A revision may hold no key while etcd has no certificates.
    (config := tmp_path / "vllm.yaml").write_text(f"api-key: [{KEY}, other]\n")
    first = {"args": {"served-model-name": "demo", "config": str(config)}}
    both = routed_file({"a": first, "b": {"args": {"served-model-name": "b"}}}, RELAY)
    second = both["groups"]["b"]
    with running(both.changed({"groups": {"a": both["groups"]["a"]}})) as node:
        assert request(url(node, RANK), "other") == 200
        node.wait("the check", lambda: check(node, "keys", RANK)[0] == "ok")
        changes = {"groups.b": second, "router.groups": ["a", "b"]}
        assert "b has no API key, although a has one" in apply_changes(node, changes, "--rollout", code=1)
        assert "waits for revision 2 (b has no API key" in node.component("rank/b/0")["reason"]
        assert node.pids()["rank/b/0"] is None
        assert request(node.router, model="b") == 401
        apply_changes(node, {"groups.b.unset": ["VLLM_API_KEY"]}, "--rollout")
        node.wait_members(a="in", b="in")
        assert (request(node.router, model="b"), request(node.router)) == (200, 401)


def test_a_rank_without_the_plugin_is_closed_and_reported(tmp_path):
    (vllm := tmp_path / "vllm").write_text(f'#!/bin/sh\nPYTHONPATH= exec {sys.executable} -m yrnode.fake_vllm "$@"\n')
    vllm.chmod(0o755)
    file = routed_file({"a": {"args": {"api-key": [KEY, "other"]}}}, RELAY)
    with running(file.changed({"bin.vllm": vllm, "warn_only": ["plug-ins"]})) as node:
        assert [request(url(node, RANK), key) for key in ("", KEY, "other")] == [401, 200, 401]
        node.wait("the report", lambda: "accepts only the first of its API keys" in node.cli("status").stdout)
