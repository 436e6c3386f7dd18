"""Rollouts without a fenced node, the return of node a, and the images of the nodes."""

from __future__ import annotations

import argparse
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.node.revisions import test_service_rollouts as services
from tests.node.revisions.test_revision_status import read_status
from tests.node.revisions.two_revisions import TwoRevisions
from yrnode import __version__
from yrnode.cli import rollout
from yrnode.cli.status import format_text
from yrnode.explain.status.node_differences import compare_nodes
from yrnode.model.action import AcceptRequest, RemoveFence, SaveRollout
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import Fence, NodeRegistration, OperatorRequest
from yrnode.model.errors import RequestRejected
from yrnode.model.facts import Connection, NodeAbsence
from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import RevisionCheck, RevisionReport, RolloutState
from yrnode.node.operator.rollout_requests import RolloutStep, request_rollout
from yrnode.policy.components.component import find_unready_dependencies
from yrnode.policy.plan import decide_actions
from yrnode.policy.spares.automatic import find_unavailability

FLAGS = {"groups.blue.args.max-num-seqs": 16, "groups.green.args.max-num-seqs": 16}
NEW_IMAGE = {"deploy.image": "serving:2"}
RANK = "rank/blue/0"


def fence(two, node):
    two.remove_node(node)
    two.state.absent_nodes = {node: NodeAbsence(0.5, frozenset(two.state.group_layouts), Connection.NO_ANSWER)}
    two.state.cluster = replace(two.state.cluster, fences={node: Fence("root")})
    return two


def let_return(two):
    two.change(RANK, state=ComponentState.STOPPED)
    two.state.cluster = replace(two.state.cluster, fences={"a": Fence("root")})
    return two


def set_images(two, **images):
    nodes = dict(two.state.cluster.nodes)
    for name, image in images.items():
        health = nodes[name].health
        nodes[name] = replace(nodes[name], health=replace(health, revisions=replace(health.revisions, image=image)))
    two.state.cluster = replace(two.state.cluster, nodes=nodes)
    two.state.revisions = replace(two.state.revisions, own_image=images.get("a", ""))
    return two


def preview_rollout(two, *targets):
    def post(path, body):
        if path == "/control/config":
            return read_status(two)["config"]
        return request_rollout(two.state, RolloutStep(**body), Cause(Reason.OPERATOR, "rollout"), 1.0)

    rollout.add_arguments(parser := argparse.ArgumentParser())
    args = parser.parse_args([*targets, "--dry-run"], argparse.Namespace(output="text"))
    return rollout.Rollout(args, SimpleNamespace(post=post, get_json=lambda _: read_status(two))).run()


def list_next_steps(two):
    """The targets that node a rolls out next, or its own name if it ends its fence."""
    actions = decide_actions(two.create_snapshot())
    return [action.name for action in actions if isinstance(action, AcceptRequest | SaveRollout | RemoveFence)]


@pytest.mark.parametrize(
    ("edits", "both", "named", "steps", "left_out"),
    [
        (FLAGS, {}, (), ["blue"], ["green"]),
        (FLAGS, {}, ("green", "blue"), ["blue"], ["green"]),
        ({"groups.green.args.max-num-seqs": 16}, {}, (), [], ["green"]),
        ({"datasystem.node_timeout": "20s"}, {}, (), ["cache"], []),
        ({"router.args.policy": "random"}, {"router.node": "c"}, (), [], ["router"]),
        ({"bin.etcd": "/opt/etcd"}, {"etcd.nodes": ["a", "b", "c"]}, (), [], ["etcd on a"]),
        (
            {"groups.green.ranks": {"b": 1}, "groups.green.devices": {"b": [5]}},
            {"groups.green.port": 7000},
            (),
            ["green"],
            [],
        ),
    ],
)
def test_a_rollout_names_what_it_leaves_out(edits, both, named, steps, left_out, capsys):
    result = preview_rollout(fence(TwoRevisions(edits, both), "c"), *named)
    assert [step["target"] for step in result["steps"]] == steps
    assert result["left_out"] == {name: ["c"] for name in left_out}
    assert capsys.readouterr().out.count(": node c is fenced; ") == len(left_out)


def test_a_rollout_of_only_the_fenced_group_fails_and_the_status_does_not_suggest_it():
    two = fence(TwoRevisions(FLAGS), "c")
    with pytest.raises(RequestRejected, match="needs node c, which is absent"):
        preview_rollout(two, "green")
    (notice,) = (notice for notice in read_status(two)["config"]["notices"] if notice["target"] == "green")
    assert (notice["text"], notice["commands"]) == ("green keeps revision 1 while c is fenced", [])


def set_check(revision="new", problem="", flags=None):
    def prepare(two):
        check = RevisionCheck(getattr(two, revision), problem, {"blue": FlagCheck(flags)} if flags else {})
        two.state.revisions = replace(two.state.revisions, check=check)

    return prepare


RETURNS = {
    "a missed flag": (FLAGS, set_check(), ["blue"]),
    "the only router": ({"router.args.policy": "random"}, set_check(), ["router"]),
    "a group of another node": ({"groups.green.args.max-num-seqs": 16}, set_check(), ["a"]),
    "etcd": ({"bin.etcd": "/opt/etcd"}, set_check(), ["a"]),
    "its partner is still absent": (FLAGS, lambda two: two.remove_node("b"), ["blue"]),
    "not checked yet": (FLAGS, set_check("old"), []),
    "vLLM still checks": (FLAGS, set_check(flags=FlagResult.CHECKING), []),
    "vLLM rejects the flags": (FLAGS, set_check(flags=FlagResult.REJECTED), ["a"]),
    "the node rejects the revision": (FLAGS, set_check(problem="no model"), ["a"]),
    "paused": (FLAGS, lambda two: two.state.accept_request("all", OperatorRequest(1, paused=True)), ["a"]),
    "stopped": (FLAGS, lambda two: two.state.accept_request("blue", OperatorRequest(1, False)), ["a"]),
    "only cut off": (FLAGS, lambda two: two.change(RANK, state=ComponentState.READY), ["a"]),
    "the old image": (FLAGS | NEW_IMAGE, lambda two: set_images(two, a="serving:1"), []),
    "the new image": (FLAGS | NEW_IMAGE, lambda two: set_images(two, a="serving:2"), ["blue"]),
    "no image in the file": (FLAGS, lambda two: set_images(two, a="serving:1"), ["blue"]),
}


@pytest.mark.parametrize("case", RETURNS)
def test_the_next_step_of_a_returning_node(case):
    edits, prepare, expected = RETURNS[case]
    prepare(two := let_return(TwoRevisions(edits)))
    assert list_next_steps(two) == expected


def test_a_returning_service_follows_its_other_nodes():
    two = let_return(services.run_service(services.ARGV))
    assert list_next_steps(two) == ["a"]
    services.report(two, "b", RolloutState(two.new, 1, two.old), ComponentState.READY)
    assert two.decide_revisions() == {services.REDIS: 2}


def test_only_a_returning_node_starts_no_rank_with_another_image():
    two = set_images(TwoRevisions(NEW_IMAGE), a="serving:1", b="serving:1", c="serving:2")
    two.change(RANK, state=ComponentState.STOPPED)
    assert find_unready_dependencies(two.state.components[RANK], two.create_snapshot()) == []
    status = read_status(let_return(two))
    assert status["components"][RANK]["waiting_for"] == ["another image"]
    (problem,) = (problem for problem in status["problems"] if problem["kind"] == "wrong-image")
    assert problem["text"].endswith("has the image serving:1, but revision 2 has serving:2")
    assert problem["advice"]["text"].startswith("action needed: run yrnode deploy")


@pytest.mark.parametrize(
    ("edits", "images", "notices"),
    [
        (NEW_IMAGE, "222", []),
        (NEW_IMAGE, "211", ["the image on b, c is not serving:2"]),
        (NEW_IMAGE, "111", ["the image on a, b, c is not serving:2"]),
        ({}, "211", ["the image on a is not serving:1"]),
        ({}, "111", []),
    ],
)
def test_the_status_shows_different_images(edits, images, notices):
    by_node = {node: f"serving:{tag}" for node, tag in zip("abc", images, strict=True)}
    status = read_status(set_images(TwoRevisions(edits), **by_node))
    assert status["config"]["images"] == by_node
    assert [notice["text"].partition(";")[0] for notice in status["config"]["notices"]] == notices
    assert ("differs: image serving:1 instead of serving:2" in "\n".join(format_text(status))) is (images == "211")


@pytest.mark.parametrize(("other_id", "lines"), [("aa", []), ("", []), ("bb", ["image bb instead of aa"])])
def test_a_tag_that_names_two_images_is_a_difference(other_id, lines):
    reports = (RevisionReport(image="serving:latest", image_id=each) for each in ("aa", other_id))
    assert compare_nodes(*(NodeRegistration("", health=NodeHealth(revisions=each)) for each in reports)) == lines


@pytest.mark.parametrize("edits", [NEW_IMAGE, {"bin.vllm": "/opt/vllm"}])
def test_a_new_image_keeps_the_cached_blocks_as_a_new_vllm_does(edits):
    steps = preview_rollout(TwoRevisions(edits | FLAGS))["steps"]
    assert [(step["target"], step["joined"]) for step in steps] == [("blue", {}), ("green", {})]


def test_a_spare_with_another_image_gets_no_roles():
    two = TwoRevisions(NEW_IMAGE, {"nodes.d.address": "10.0.0.4", "spares": ["d"]})
    nodes = {name: replace(node, version=__version__) for name, node in two.state.cluster.nodes.items()}
    two.state.cluster = replace(two.state.cluster, nodes=nodes)
    assert find_unavailability("d", set_images(two, d="serving:2").create_snapshot()) == ""
    assert find_unavailability("d", set_images(two, d="serving:1").create_snapshot()).endswith("run yrnode deploy")
