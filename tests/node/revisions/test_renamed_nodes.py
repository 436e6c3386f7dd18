"""A new name for a node's address is refused, unless the old node has left or is fenced."""

import json
from pathlib import Path

import pytest

from tests.deploy.test_deploy_plan import observe_site
from yrnode.config.load import parse_cluster_file
from yrnode.deploy.plan.plan import build_plan
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.operator.apply import reject_fixed_changes
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.startup import find_local_config


def write_text(**addresses):
    nodes = {name: {"address": f"10.0.0.{number}"} for name, number in addresses.items()}
    groups = {"g": {"ranks": {next(iter(nodes)): 1}, "model": "m"}}
    return json.dumps({"cluster": "c", "nodes": nodes, "groups": groups, "state_dir": "./state"})


def parse(addresses):
    return parse_cluster_file(write_text(**addresses).encode(), "c.yaml", Path("/")).cluster


@pytest.mark.parametrize(
    ("old", "new", "step"),
    [
        ({"a": 1, "b": 2}, {"a": 1, "x": 2}, "yrnode fence b --confirm-off"),
        ({"a": 1, "b": 2}, {"x": 1, "b": 2}, "first move its etcd"),
        ({"a": 1}, {"x": 1}, "begin a new cluster"),
    ],
)
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_renamed_node_is_refused_with_its_steps(old, new, step, is_stopped):
    with pytest.raises(UsageError, match=f"nodes.x has the address of node .*{step}"):
        reject_fixed_changes(parse(old), parse(new), "c.yaml", is_stopped=is_stopped)


@pytest.mark.parametrize(
    ("new", "retired"),
    [
        ({"a": 1, "b": 2, "x": 3}, {"c"}),
        ({"a": 1, "b": 2, "x": 4}, ()),
        ({"a": 1, "b": 2, "c": 4, "x": 3}, ()),
        ({"a": 1, "b": 3}, ()),
        ({"a": 1, "b": 3, "c": 2}, ()),
    ],
    ids=["fenced", "new machine", "moved away", "moved there", "swapped"],
)
def test_other_changes_of_nodes_are_accepted(new, retired):
    old = parse({"a": 1, "b": 2, "c": 3})
    assert reject_fixed_changes(old, parse(new), "c.yaml", is_stopped=True, retired=retired) is None


def test_deploy_accepts_the_new_name_once_the_old_node_is_fenced():
    hosts = observe_site({"nodes.x.address": "10.0.0.4"}, history=[{"nodes.d.address": "10.0.0.4"}])
    with pytest.raises(UsageError, match="yrnode fence d"):
        build_plan(hosts, is_unattended=True)
    hosts.status["peers"]["d"] = {"fenced": True}
    assert build_plan(hosts, is_unattended=True).members == ["a", "b", "c"]


def save_history(directory, *revisions):
    """Node b has run these revisions. The file calls it x."""
    file = directory / "cluster.yaml"
    file.write_text(write_text(a=1, x=2))
    files = RevisionFiles(directory / "state")
    for number, addresses in enumerate(revisions, 1):
        files.save_text(revision := Revision(number, write_text(**addresses)))
        files.save_state(SavedRevisions(revision.id, file=str(file), node="b"))
    return str(file)


def test_a_daemon_refuses_the_new_name(tmp_path):
    with pytest.raises(UsageError, match=f"keep the name b, .* move {tmp_path}/state away"):
        find_local_config(save_history(tmp_path, {"a": 1, "b": 2}), "x")


def test_a_daemon_keeps_its_name_after_an_edit_that_was_never_applied(tmp_path, monkeypatch):
    monkeypatch.setattr("yrnode.config.local_node.list_interfaces", lambda: {"eth0": ("10.0.0.2",)})
    local = find_local_config(save_history(tmp_path, {"a": 1, "b": 2}), None)
    assert (local.renderer.node, "an edit cannot rename a node" in local.file_error) == ("b", True)


def test_the_host_of_a_removed_node_may_join_with_a_new_name(tmp_path):
    local = find_local_config(save_history(tmp_path, {"a": 1, "b": 2, "c": 3}, {"a": 1, "c": 3}), "x")
    assert (local.renderer.node, local.saved.current) == ("x", "")
