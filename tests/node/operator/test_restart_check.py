"""A restart stops no serving group that could not start again."""

import json
import shutil
import sys
import threading
from dataclasses import replace

import pytest

from tests.node.operator.test_operator_requests import ROOT, RequestedNode
from tests.policy.snapshots import record
from yrnode.model.cluster import ClusterState
from yrnode.model.errors import RequestRejected
from yrnode.model.group import Phase, PhaseReport
from yrnode.node.reporting.peer_traffic import NO_CERTIFICATES
from yrnode.node.revisions.validation import RevisionValidator
from yrnode.programs import host_checks
from yrnode.programs.vllm.preflight import model_files

PLACES = {"blue": ("n0",), "green": ("n0",), "far": ("n1",)}


@pytest.fixture
async def create_node(tmp_path):
    """Return a function that builds node n0, with a directory of weights for each group."""
    closers = []

    def create(phase=Phase.READY, blue=(), **changes):
        groups = {}
        for at, (name, (node,)) in enumerate(PLACES.items()):
            (model := tmp_path / name).mkdir()
            (model / "config.json").write_text('{"model_type": "qwen3"}')
            (model / "model.safetensors").write_text("weights")
            groups[name] = {"ranks": {node: 1}, "port": 7100 + 100 * at, "model": str(model), "devices": {node: [at]}}
        groups["blue"].update(blue)
        (tmp_path / "vllm").symlink_to(sys.executable)
        file = {
            "cluster": "lab",
            "nodes": {"n0": {"address": "192.0.2.9"}, "n1": {"address": "192.0.2.1"}},
            "etcd": {"nodes": ["n0"]},
            # A restart of ranks does not need etcd's program.
            "bin": {"vllm": str(tmp_path / "vllm"), "etcd": str(tmp_path / "missing")},
            "groups": groups,
            **{f"{name}_dir": f"./{name}" for name in ("state", "run", "log")},
        }
        lab = RequestedNode(tmp_path, json.dumps(file | changes))
        lab.revisions.validator = RevisionValidator(lab.revisions.library, lab.events, print)
        closers.extend((lab.revisions.validator.close, lab.draining.close))
        state, found = lab.node_state, ClusterState()
        for name, nodes in PLACES.items():
            running = replace(record(n=3), nodes=nodes)
            found = found.with_record(name, running, 1).with_phase_report(name, nodes[0], PhaseReport(3, phase))
            if name in state.groups:
                state.restore_group(replace(state.groups[name], record=running))
        state.cluster, state.etcd_available = found, True
        return lab

    yield create
    for close in closers:
        await close()


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize(
    ("lost", "target", "problem"),
    [
        ("blue", "blue", "blue: does not exist"),
        ("blue", "rank/blue/0", "blue: does not exist"),
        ("green", "all", "green: does not exist"),
        ("green", "local", "green: does not exist"),
        ("blue/model.safetensors", "blue", "has no weights"),
        ("vllm", "blue", "bin.vllm: there is no program"),
    ],
)
async def test_a_start_that_would_fail_stops_nothing(create_node, tmp_path, lost, target, problem, dry_run):
    lab = create_node()
    (tmp_path / lost).rename(tmp_path / "elsewhere")
    with pytest.raises(RequestRejected, match=f"--force.*on n0: .*{problem}"):
        await lab.request("restart", target, dry_run)
    assert not lab.node_state.operator_requests
    assert not any(group.restart_request for group in lab.node_state.groups.values())


async def test_a_group_that_restarts_with_the_target_is_checked(create_node, tmp_path):
    lab = create_node(blue={"restart_with": ["green"]})
    shutil.rmtree(tmp_path / "blue")
    with pytest.raises(RequestRejected, match="blue: does not exist"):
        await lab.request("restart", "green")


@pytest.mark.parametrize(
    ("lost", "settings", "force"),
    [
        pytest.param("blue", {}, True, id="forced"),
        pytest.param("green", {}, False, id="the model of another group"),
        pytest.param("blue", {"phase": Phase.STARTING}, False, id="it does not serve"),
        pytest.param("blue", {"warn_only": ["models"]}, False, id="warn_only"),
    ],
)
async def test_a_restart_is_accepted(create_node, tmp_path, lost, settings, force):
    lab = create_node(**settings)
    shutil.rmtree(tmp_path / lost)
    answer = await lab.node.request_control("restart", "blue", ROOT, "", False, force=force)
    assert lab.node_state.groups["blue"].restart_request is not None
    assert answer["check_notes"] == []


async def test_a_node_that_cannot_be_checked_is_named_and_refuses_nothing(create_node, tmp_path):
    lab = create_node()
    (tmp_path / "vllm").unlink()
    answer = await lab.request("restart", "far")
    assert answer["check_notes"] == [f"host checks incomplete on n1: {NO_CERTIFICATES}"]
    assert lab.node_state.operator_requests["far"].restart is not None


async def test_a_mount_that_does_not_respond_refuses_nothing(create_node, monkeypatch):
    lab, repaired = create_node(), threading.Event()
    monkeypatch.setattr(host_checks, "QUICK_TIMEOUT_S", 0.2)
    monkeypatch.setattr(model_files, "evaluate_model_access", lambda _: repaired.wait() and "")
    try:
        answer = await lab.request("restart", "blue")
    finally:
        repaired.set()
    assert answer["accepted"]
    assert answer["check_notes"][0].startswith("host checks incomplete on n0: ")
