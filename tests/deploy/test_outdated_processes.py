"""`deploy` refuses an upgrade while a process of the release before the previous one needs deleted code."""

# Delete in 0.9.0.

import contextlib
import os
import time

import pytest

from tests.deploy.test_deploy_plan import observe_site
from yrnode.config.layout import NodeDirectories
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.hosts.supported_versions import PREVIOUS_RELEASE
from yrnode.deploy.on_host.outdated_processes import NodeProcesses, RunningComponent, find_outdated_processes
from yrnode.deploy.plan.plan import build_plan

RANK = "rank/a/0"
OLD_MODULE = "rank-a-0/python/yrnode_resumption/marks.py"
NEW_MODULE = "rank-a-0/python/yrnode_resumption/key_caches.py"
BEFORE_START, AFTER_START = 0.0, time.time() + 60


@pytest.mark.parametrize(
    ("name", "files", "is_outdated"),
    [
        (RANK, {}, False),
        (RANK, {OLD_MODULE: BEFORE_START}, True),
        (RANK, {"rank-a-0/cache-plugin/plugin.py": BEFORE_START}, True),
        (RANK, {OLD_MODULE: BEFORE_START, NEW_MODULE: BEFORE_START}, False),
        (RANK, {NEW_MODULE: AFTER_START}, True),
        (RANK, {NEW_MODULE: AFTER_START, "rank-a-0/key-caches": AFTER_START}, False),
        ("router", {}, False),
        ("router", {"router/0.sock": BEFORE_START}, True),
        ("relay", {"relay/0.sock": BEFORE_START, "relay/other/0.sock": BEFORE_START}, True),
        ("relay", {"relay/0.sock": BEFORE_START, "relay/own/0.sock": BEFORE_START}, False),
        ("worker", {"worker/0.sock": BEFORE_START, "worker/python/a.py": BEFORE_START}, False),
    ],
)
def test_the_files_of_a_start_show_its_release(tmp_path, name, files, is_outdated):
    for file, written_at in files.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
        os.utime(tmp_path / file, (written_at, written_at))
    request = NodeProcesses(NodeDirectories(*[tmp_path] * 4), [RunningComponent(name, "own", os.getpid())])
    assert find_outdated_processes(request) == [name] * is_outdated


def observe_old_site(**of_each_node):
    site = observe_site({}, version=PREVIOUS_RELEASE, outdated_processes=[RANK, "rank/a/1", "relay"], **of_each_node)
    site.status["components"] |= {RANK: {"group": "g"}, "rank/a/1": {"group": "g"}, "relay": {"group": None}}
    return site


def test_each_step_is_named_once():
    with pytest.raises(HostsFailed) as refusal:
        build_plan(observe_old_site(), is_unattended=True)
    assert {(line.partition(":")[0], line.partition(": yrnode ")[2]) for line in refusal.value.lines} == {
        ("a, b, c", "restart g"),
        *((node, f"restart relay --node {node}") for node in "abc"),
    }


@pytest.mark.parametrize(
    ("kind", "names", "is_refused"),
    [
        ("vllm-router", ["router"], True),
        ("ascend-proxy", ["router"], True),
        ("vllm-router", ["router", "relay"], False),
        ("vllm-router", [], False),
        ("relay", ["router"], False),
        ("command", ["router"], False),
    ],
)
def test_a_router_must_have_its_relay(kind, names, is_refused):
    site = observe_site({}, version=PREVIOUS_RELEASE)
    site.status.update(router={"kind": kind}, components={name: {} for name in names})
    refusal = pytest.raises(HostsFailed, match="on that host: yrnode apply --add-relay --rollout")
    with refusal if is_refused else contextlib.nullcontext():
        assert build_plan(site, is_unattended=True).members == ["a", "b", "c"]


def test_a_cluster_that_stops_to_be_secured_needs_no_step():
    assert build_plan(observe_old_site(needs_securing=True), is_unattended=True).stopped == ["a", "b", "c"]
