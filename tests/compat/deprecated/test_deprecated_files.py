"""Old keys of the cluster file, old variables, and the old fake vLLM."""

import os
from pathlib import Path

import pytest

from tests.node.operator.test_operator_requests import CLUSTER_FILE, RequestedNode
from tests.support.releases import FORMAT_1, build_release
from yrnode.compat.deprecated import fake_engine
from yrnode.config.load import load_cluster, parse_cluster_file
from yrnode.fake_vllm import completions, leader
from yrnode.fake_vllm.options import parse_options
from yrnode.model.errors import UsageError
from yrnode.node.container.contract import is_child_of_init
from yrnode.process.process_table import InstanceMarks

TEXT = """\
cluster: lab
nodes: {n0: {address: 127.0.0.1}}
groups:
  a: {ranks: {n0: 1}, port: 7000, model: m}
"""
ROUTER = "router:\n  node: n0\n  kind: vllm-router\n"


def parse(more):
    return parse_cluster_file((TEXT + more).encode(), "f.yaml", Path("/")).cluster


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (f"{ROUTER}  group: a", f"{ROUTER}  groups: [a]"),
        ("checks: {worker.key: {period: 7s}}", "checks: {worker.registration: {period: 7s}}"),
        ("datasystem: {args: {unix_domain_socket_dir: /a, v: 1}}", "datasystem: {args: {v: 1}}"),
    ],
)
def test_an_old_key_means_its_replacement(old, new):
    assert parse(old) == parse(new) != parse("")


@pytest.mark.parametrize(
    ("more", "error"),
    [
        (f"{ROUTER}  group: b", "f.yaml:8: .* there is no group b"),
        (f"{ROUTER}  group: [a]", "f.yaml:8: router.group"),
        (f"{ROUTER}  group:", "f.yaml:8: router.group"),
        (f"{ROUTER}  group: a\n  groups: [a]", "f.yaml:8: router.group"),
        ("checks:\n  worker.key:\n    period: soon", "f.yaml:7: .*period"),
        ("router: group", "f.yaml:5: router"),
        ("datasystem: {args: unix_domain_socket_dir}", "f.yaml:5: datasystem.args"),
    ],
)
def test_a_wrong_old_key_is_reported_with_its_line(more, error):
    with pytest.raises(UsageError, match=error):
        parse(more)


def test_the_example_files_of_that_release_are_valid():
    files = sorted((build_release(FORMAT_1).parent / "source/config").glob("*.yaml"))
    assert len([load_cluster(file) for file in files]) == 6


async def test_a_node_may_be_named_local(tmp_path):
    lab = RequestedNode(tmp_path, CLUSTER_FILE.replace("n1", "local"))
    await lab.request("stop", "local")
    assert {target: r.should_run for target, r in lab.node_state.operator_requests.items()} == {"local": False}
    assert lab.node_state.components["etcd"].should_run
    with pytest.raises(UsageError, match="not possible for a whole node; restart all"):
        await lab.request("restart", "local")


async def test_a_group_may_be_named_local(tmp_path):
    lab = RequestedNode(tmp_path, CLUSTER_FILE.replace("serve", "local"))
    await lab.request("stop", "local")
    assert {target: r.should_run for target, r in lab.node_state.operator_requests.items()} == {"local": False}
    assert lab.node_state.components["etcd"].should_run


def test_a_component_gets_the_old_variables():
    variables = InstanceMarks("lab/n0/router/1", "/state", "7.2.abc").to_environment()
    assert [variables[f"YRNODE_{name}"] for name in ("HOME", "GENERATION", "LIFE")] == ["/state", "7", "2"]


def test_the_daemon_recognizes_the_first_process_of_that_release():
    parent = str(os.getppid())
    assert is_child_of_init({"YRNODE_INIT": parent})
    assert is_child_of_init({"YRNODE_INIT": "0", "YRNODE_INIT_PID": parent})
    assert not is_child_of_init({"YRNODE_INIT": f"1{parent}"})


def test_the_fake_vllm_takes_its_old_options(monkeypatch):
    monkeypatch.setattr(leader, "main", parse_options)
    monkeypatch.setattr(completions, "STUCK_MARK", "")
    options = fake_engine.run_fake_vllm(
        ["serve", "m", "--standin-load-time", "3", "--standin_block_bytes=8", "--standin-dense"]
    )
    assert (options.fake_load_time, options.fake_block_bytes, options.fake_dense) == (3.0, 8, True)
    assert completions.STUCK_MARK == "[standin:stuck]"
