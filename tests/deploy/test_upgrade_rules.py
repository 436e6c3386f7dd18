"""Which versions `deploy` upgrades, and which faults stop an upgrade. The hosts are fakes."""

import contextlib
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.deploy.test_deploy_plan import EDIT, STOPPED, observe_site
from tests.deploy.test_sick_hosts import create_site
from yrnode import __version__
from yrnode.deploy import steps
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.hosts.supported_versions import PREVIOUS_RELEASE
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.deploy.plan.plan import build_plan
from yrnode.model.errors import CommandFailed
from yrnode.model.versions import parse_version

OLD = PREVIOUS_RELEASE
NEW = __version__
TOO_OLD = f"it runs yrnode 0.6.0, .* only from {OLD}; deploy with {OLD} first, or stop yrnode on all hosts"
TOO_NEW = f"it has yrnode 99.0.0, and a downgrade to {NEW} is not possible; deploy with 99.0.0 or later"


def test_the_previous_release_is_the_one_before_this():
    major, minor, _ = parse_version(NEW)
    assert parse_version(OLD) == (major, minor - 1, 0)


@pytest.mark.parametrize(("version", "problem"), [("0.6.0", TOO_OLD), ("99.0.0", TOO_NEW)])
def test_a_daemon_is_refused_before_any_other_key_of_its_status_is_read(version, problem):
    node = create_node("a", version)
    node.request_daemon = lambda _: {"version": version}
    with pytest.raises(CommandFailed, match=problem):
        node.wait_for_daemon()
    assert create_site({}, version).leave_out({"c": "it has failed"}) == {"c": "it has failed"}


@pytest.mark.parametrize("version", ["", "0.1.0", "0.6.0", OLD])
def test_a_stopped_host_may_have_any_earlier_version(version):
    assert build_plan(observe_site({}, version=version, **STOPPED), is_unattended=True).has_work


def test_a_stopped_host_is_not_downgraded():
    with pytest.raises(HostsFailed, match=f"a, b, c: {TOO_NEW}"):
        build_plan(observe_site({}, version="99.0.0", **STOPPED), is_unattended=True)


@pytest.mark.parametrize(
    ("version", "edits", "problem"),
    [
        (OLD, {}, ""),
        (NEW, EDIT, ""),
        (OLD, EDIT, f"it would keep yrnode {OLD}, .* stop yrnode there, or power it off"),
        ("0.6.0", {}, TOO_OLD),
        ("99.0.0", {}, TOO_NEW),
    ],
)
def test_a_present_node_that_is_not_deployed(version, edits, problem):
    site = observe_site(edits, version=OLD, needs_upgrade=True)
    site.status["versions"]["nodes"] = {OLD: ["a", "b"]}
    site.status["versions"]["nodes"].setdefault(version, []).append("c")
    site = replace(site, nodes=site.nodes[:2], left_out={"c": "it is fenced"})
    if problem:
        with pytest.raises(HostsFailed, match=f"^c: {problem}"):
            build_plan(site, is_unattended=True)
    else:
        assert build_plan(site, is_unattended=True).members == ["a", "b"]


def test_a_node_that_an_earlier_revision_has_removed_does_not_hold_up_the_file():
    site = observe_site(EDIT)
    site.status["versions"]["nodes"] = {OLD: ["removed"], NEW: ["a", "b", "c"]}
    assert build_plan(site, is_unattended=True).replaced == 1


def create_node(name, version, faults="", new_faults=""):
    """Each letter of `faults` is a component that is not ready. `new_faults` appear with the upgrade."""
    machine = Mock()
    machine.name = name
    node = DeployedNode(machine, observe_site({}).cluster)
    status = observe_site({}).status | {"version": version, "unready": {each: f"{each} failed" for each in faults}}

    def upgrade():
        status["version"] = NEW
        status["unready"] |= {each: f"{each} failed" for each in new_faults}

    node.request_daemon = lambda _: status
    node.upgrade = upgrade
    node.status = status
    node.inspection = Mock(daemon=[f"/{version}/bin/python"])
    machine.homes = {"yrnode": Path(f"/{NEW}")}
    return node


@pytest.mark.parametrize(
    ("nodes", "is_edited", "upgraded", "problem"),
    [
        pytest.param([(OLD,), (OLD,), (OLD,)], False, "abc", "", id="healthy"),
        pytest.param([(OLD,), (OLD,), (OLD, "x")], True, "", "c: not healthy before", id="it does not begin"),
        pytest.param([(OLD, "", "x"), (OLD,), (OLD,)], True, "a", "a: not healthy after", id="a bad version"),
        pytest.param([(NEW, "x"), (OLD,), (OLD,)], False, "a", "a: not healthy after", id="a bad version again"),
        pytest.param([(NEW,), (OLD, "x"), (OLD,)], False, "abc", "", id="a fault of the previous version"),
        pytest.param([(NEW, "x"), (OLD, "x"), (OLD,)], True, "abc", "", id="the file may be the repair"),
        pytest.param([(NEW,), (OLD, "x", "y"), (OLD,)], True, "ab", "b: .* after .*: y failed", id="a new fault"),
    ],
)
def test_which_faults_stop_an_upgrade(nodes, is_edited, upgraded, problem):
    nodes = [create_node(name, *state) for name, state in zip("abc", nodes, strict=True)]
    run = DeployRun(Mock(nodes=nodes, select=lambda _: nodes), Mock(replaced=1 if is_edited else None), 0.0, None)
    with pytest.raises(HostsFailed, match=problem) if problem else contextlib.nullcontext():
        steps.upgrade_nodes(run)
    assert "".join(node.name for node in nodes if node.status["version"] == NEW) == upgraded
