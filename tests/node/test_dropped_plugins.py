"""A wrapper of `vllm` that drops yrnode's plug-ins fails a new revision, but holds up none that has served."""

import sys

import pytest

from tests.node.test_own_key import RANK, RELAY, request
from tests.support.node import manage
from tests.support.rank_client import check
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import Node, routed_file, running

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("quick_commands")]
DROPPED = "a wrapper of vllm drops yrnode_resumption"


def write_wrapper(path, assignment=""):
    """The shell stays as the main process, so only the environment of its children changes."""
    path.write_text(f'#!/bin/sh\n{assignment} {sys.executable} -m yrnode.fake_vllm "$@"\nexit $?\n')
    path.chmod(0o755)
    return path


def list_problems(node):
    return [problem["kind"] for problem in node.status()["problems"]]


def test_a_first_start_fails_until_the_wrapper_is_corrected(tmp_path):
    wrapper = write_wrapper(tmp_path / "vllm", "VLLM_PLUGINS=ascend")
    with manage(Node(routed_file({"a": {}}, RELAY).changed({"bin.vllm": wrapper}), "n0")) as node:
        node.wait("the failure", lambda: node.component(RANK).get("state") == "failed")
        assert DROPPED in node.cli("status").stdout
        assert not [event for event in node.events() if (event["target"], event["type"]) == (RANK, "ready")]
        write_wrapper(wrapper)
        run_command(node, "restart", "a")
        node.wait_ready()


def test_a_rollout_fails_and_a_revision_that_has_served_is_reported(tmp_path):
    wrapper = write_wrapper(tmp_path / "vllm")
    with running(routed_file({"a": {}}, RELAY).changed({"bin.vllm": wrapper})) as node:
        assert check(node, "plugins", RANK)[0] == "ok"
        other = write_wrapper(tmp_path / "other", "VLLM_PLUGINS=ascend")
        assert DROPPED in apply_changes(node, {"bin.vllm": other}, "--rollout", code=1)
        node.wait_members(a="in")
        apply_changes(node, {"bin.vllm": wrapper})

        write_wrapper(wrapper, "VLLM_PLUGINS=ascend")
        run_command(node, "restart", "a")
        node.wait("the problem", lambda: "unprotected" in list_problems(node))
        node.wait_members(a="in")
        assert (DROPPED in node.cli("status").stdout, request(node.router)) == (True, 200)

        rank = node.pids()[RANK]
        apply_changes(node, {"warn_only": ["plug-ins"]})
        node.wait("the end of the problem", lambda: "unprotected" not in list_problems(node))
        assert node.pids()[RANK] == rank
