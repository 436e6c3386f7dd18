"""What node a does when a deployment ends halfway: its stop expires, and no group starts on mixed images."""

import fcntl
import os
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.node.revisions.test_fenced_nodes import NEW_IMAGE, RANK
from tests.node.revisions.test_revision_status import read_status
from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.cli.status import format_text
from yrnode.config import own_image
from yrnode.deploy import lease
from yrnode.deploy.containers.container_state import ContainerSpec, FoundContainer, HostContainers
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.features.notifications.situation import read_situation
from yrnode.model.action import AcceptRequest
from yrnode.model.cluster import REQUEST_MARK, Fence, OperatorCommand, OperatorRequest
from yrnode.model.facts import Connection, ExpiredStop, NodeAbsence
from yrnode.model.layout import RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ImageStage
from yrnode.node import deploy_watch
from yrnode.policy.components.component import decide_action, find_unready_dependencies
from yrnode.policy.plan import decide_actions

DEPLOY_STOP = OperatorRequest(3, should_run=False, command=OperatorCommand("drain", REQUEST_MARK, 3))
OWN_STOP = replace(DEPLOY_STOP, command=OperatorCommand("stop", "repair", 3))
COMMAND = "yrnode deploy cluster.yaml"


def give_images(edits=NEW_IMAGE, state=ComponentState.STOPPED, **images):
    """Each image is NAME@ID, with a star if the node awaits another one. blue runs on a and b, and green on c."""
    two = TwoRevisions(edits)
    two.change(RANK, state=state)
    nodes = dict(two.state.cluster.nodes)
    for node, text in images.items():
        name, _, image_id = text.rstrip("*").partition("@")
        health = nodes[node].health
        stage = ImageStage.OLD if "*" in text else ImageStage.FINAL
        report = replace(health.revisions, image=name, image_id=image_id, image_stage=stage)
        nodes[node] = replace(nodes[node], health=replace(health, revisions=report))
    two.state.cluster = replace(two.state.cluster, nodes=nodes)
    own = nodes["a"].health.revisions
    two.state.revisions = replace(
        two.state.revisions, own_image=own.image, own_image_id=own.image_id, image_stage=own.image_stage
    )
    return two


def is_held(two):
    return "another image" in find_unready_dependencies(two.state.components[RANK], two.create_snapshot())


def list_advice(two):
    return [(problem["kind"], problem["advice"]["commands"]) for problem in read_status(two)["problems"]]


@pytest.mark.parametrize(
    ("edits", "a", "b", "expected"),
    [
        (NEW_IMAGE, "x@1", "x@1", False),
        (NEW_IMAGE, "x@1", "y@2", True),
        (NEW_IMAGE, "x", "y", True),
        (NEW_IMAGE, "x@1", "y@1", False),
        (NEW_IMAGE, "x@1", "x@2", False),
        (NEW_IMAGE, "x@1*", "x@2*", False),
        (NEW_IMAGE, "x@1*", "x@1", False),
        (NEW_IMAGE, "x@1*", "x@2", True),
        (NEW_IMAGE, "x@1", "x@2*", True),
        (NEW_IMAGE, "x@1*", "", False),
        (NEW_IMAGE, "", "x@1*", False),
        ({}, "x@1", "y@2", False),
        ({}, "x@1*", "y@2", True),
    ],
)
def test_which_images_are_mixed(edits, a, b, expected):
    assert is_held(give_images(edits, a=a, b=b, c="z@3")) is expected


@pytest.mark.parametrize(
    ("requests", "fences", "expected"),
    [
        ({}, {}, True),
        ({"c": DEPLOY_STOP}, {}, True),
        ({"c": OWN_STOP}, {}, False),
        ({"green": OWN_STOP}, {}, False),
        ({}, {"c": Fence("root")}, False),
    ],
)
def test_prefill_and_decode_count_together(requests, fences, expected):
    two = give_images(a="x@1", b="x@1", c="y@2")
    layouts = two.state.group_layouts
    two.state.group_layouts = {**layouts, "blue": replace(layouts["blue"], peers=("green",))}
    two.state.operator_requests = requests
    two.state.cluster = replace(two.state.cluster, fences=fences)
    assert is_held(two) is expected


def test_a_running_rank_is_not_affected():
    two = give_images(state=ComponentState.READY, a="x@1", b="y@2")
    assert decide_action(two.state.components[RANK], two.create_snapshot()) is None
    assert list_advice(two) == []


def abandon_node():
    two = give_images(a="x@1")
    two.state.accept_request("b", DEPLOY_STOP)
    two.state.expired_stops = {"b": ExpiredStop(DEPLOY_STOP, -60.0)}
    two.remove_node("b")
    two.state.absent_nodes = {"b": NodeAbsence(-60.0, frozenset(["blue"]), Connection.REFUSED)}
    return two


@pytest.mark.parametrize(
    ("create", "kind", "node"),
    [(lambda: give_images(a="x@1", b="y@2"), "wrong-image", "a"), (abandon_node, "deploy-unfinished", "b")],
)
def test_an_unplanned_outage_with_one_command(create, kind, node):
    two = create()
    two.state.router_layout = RouterLayout()
    assert list_advice(two) == [(kind, [COMMAND])]
    snapshot = two.create_snapshot()
    overview = build_overview(snapshot)
    assert read_situation(overview, snapshot).actions == (f"{kind} on {node}",)
    assert overview.headline.state == "not-serving"
    assert not observe_serving(overview, snapshot).is_planned


@pytest.mark.parametrize("node", "ab")
def test_a_running_deployment_needs_no_command(node):
    two = give_images(a="x@1", b="y@2")
    two.state.accept_request(node, DEPLOY_STOP)
    assert list_advice(two) == [("deploying", [])]
    assert "an operator" not in "\n".join(format_text(read_status(two)))


@pytest.fixture
def installation(tmp_path, monkeypatch):
    """An open descriptor of it."""
    monkeypatch.setattr(deploy_watch, "INSTALL_DIR", tmp_path)
    monkeypatch.setattr(own_image, "NEXT_IMAGE_FILE", tmp_path / "next-image")
    descriptor = os.open(tmp_path, os.O_RDONLY)
    yield descriptor
    os.close(descriptor)


def list_started_nodes(two):
    actions = decide_actions(two.create_snapshot())
    return [each.name for each in actions if isinstance(each, AcceptRequest) and not each.request.stops_target]


@pytest.mark.parametrize(
    ("node", "stop", "is_leased", "started"),
    [
        ("a", DEPLOY_STOP, False, ["a"]),
        ("a", replace(DEPLOY_STOP, should_run=True, drain_s=300.0), False, ["a"]),
        ("a", DEPLOY_STOP, True, []),
        ("b", DEPLOY_STOP, False, []),
        ("a", OWN_STOP, False, []),
        ("a", replace(DEPLOY_STOP, seq=4), False, []),
    ],
)
async def test_which_stop_expires_without_etcd(installation, node, stop, is_leased, started):
    two = give_images(a="x@1")
    two.state.etcd_available = two.state.cluster_synced = False
    two.state.accept_request(node, stop)
    if is_leased:
        fcntl.flock(installation, fcntl.LOCK_EX)
    await deploy_watch.observe_deployment(two.state)
    assert list_started_nodes(two) == started


async def test_a_stop_after_the_probe_stays(installation):
    two = give_images(a="x@1")
    two.state.accept_request("a", DEPLOY_STOP)
    await deploy_watch.observe_deployment(two.state)
    two.state.accept_request("a", replace(DEPLOY_STOP, seq=5, command=OperatorCommand("drain", REQUEST_MARK, 5)))
    assert list_started_nodes(two) == []


@pytest.mark.parametrize(
    ("replaced", "goal", "b", "expected"),
    [
        ("", "1", "x@1", True),
        ("1", "2", "x@4", False),
        ("1", "2", "x@1*", True),
        ("", "3", "x@1*", False),
        ("1", "3", "x@1*", True),
        ("1", "3", "x@3", True),
        ("1", "3", "x@2*", False),
        ("1", "1", "x@1", True),
    ],
)
async def test_the_announced_image_is_read(installation, replaced, goal, b, expected):
    two = give_images(a="x@2", b=b)
    node = Mock()
    node.container.spec.image_id = goal
    node.container.found = HostContainers(
        *(FoundContainer(ContainerSpec("x", each)) for each in ("2", replaced) if each)
    )
    lease.announce_image(node)
    own_image.NEXT_IMAGE_FILE.write_bytes(node.machine.connection.call.call_args.kwargs["data"])
    await deploy_watch.observe_deployment(two.state)
    assert is_held(two) is expected
    own_image.NEXT_IMAGE_FILE.unlink()
    await deploy_watch.observe_deployment(two.state)
    assert is_held(two) is (b == "x@1*")


@pytest.mark.parametrize(
    ("of_b", "after_s", "is_outage"),
    [
        ("absent", 0, False),
        ("absent", 35, True),
        ("just gone", 300, False),
        ("no etcd", 0, False),
        ("no etcd", 35, True),
        ("present", 300, False),
    ],
)
async def test_when_the_stop_of_another_node_is_an_outage(installation, of_b, after_s, is_outage):
    two = give_images(a="x@1")
    state = two.state
    state.router_layout = RouterLayout()
    state.accept_request("b", DEPLOY_STOP)
    await deploy_watch.observe_deployment(state)
    now = time.monotonic() + after_s
    state.etcd_available = state.cluster_synced = of_b != "no etcd"
    if absent_s := {"absent": 100, "just gone": 5}.get(of_b):
        two.remove_node("b")
        state.absent_nodes = {"b": NodeAbsence(now - absent_s, frozenset(["blue"]), Connection.REFUSED)}
    overview = build_overview(two.create_snapshot(now))
    kinds = [problem.cause.reason.value for problem in overview.problems]
    assert [kind for kind in kinds if "deploy" in kind] == ["deploy-unfinished" if is_outage else "deploying"]
    assert (overview.headline.state == "not-serving") is is_outage


async def test_the_grace_period_runs_from_the_first_probe_until_a_new_lease(installation):
    state = give_images(a="x@1").state
    state.accept_request("b", DEPLOY_STOP)
    await deploy_watch.observe_deployment(state)
    first = state.expired_stops["b"]
    state.accept_request("c", DEPLOY_STOP)
    await deploy_watch.observe_deployment(state)
    assert state.expired_stops["b"] == first
    fcntl.flock(installation, fcntl.LOCK_EX)
    await deploy_watch.observe_deployment(state)
    assert state.expired_stops == {}
