"""A configuration that cannot work is rejected with exit code 2 and one line: the problem, and what to do."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.commands import call_yrnode
from tests.support.node import BIN, RunningNode, yrnode
from tests.support.revisions import change_file, edit_file
from tests.support.waiting import scale


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1, cache=True), start=False) as node:
        yield node


def locate(node: RunningNode, text: str) -> str:
    """The file and line of a text, as an error names them."""
    lines = node.config.read_text().splitlines()
    return next(f"cluster.yaml:{number}:" for number, line in enumerate(lines, 1) if text in line)


def broken_yaml(node: RunningNode) -> tuple[str, ...]:
    edit_file(node, "groups:", "groups: [")
    return ("cluster.yaml:",)


def unknown_key(node: RunningNode) -> tuple[str, ...]:
    edit_file(node, "shared_memory: 256MB", "shared_memorry: 256MB")
    return (locate(node, "shared_memorry"), "shared_memorry", "shared_memory")


def wrong_unit(node: RunningNode) -> tuple[str, ...]:
    change_file(node, {"datasystem.node_timeout": 5})
    return (locate(node, "node_timeout"), "node_timeout", "5s")


def node_not_in_file(node: RunningNode) -> tuple[str, ...]:
    change_file(node, {"etcd.nodes": ["n1"]})
    return (locate(node, "[n1]"), "n1")


def no_such_file(node: RunningNode) -> tuple[str, ...]:
    node.config.unlink()
    return ("cluster.yaml", "--config")


def missing_binary(node: RunningNode) -> tuple[str, ...]:
    change_file(node, {"bin.dscli": "/nowhere/dscli"})
    return ("/nowhere/dscli", "bin")


def missing_model(node: RunningNode) -> tuple[str, ...]:
    change_file(node, {"groups.serve.model": "/nowhere/model"})
    return ("/nowhere/model", "groups.serve.model")


def incomplete_model(node: RunningNode) -> tuple[str, ...]:
    model = node.dir / "model"
    model.mkdir()
    (model / "config.json").write_text('{"model_type": "x"}')
    (model / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model-1.safetensors"}}')
    change_file(node, {"groups.serve.model": "./model"})
    return ("model-1.safetensors", "index")


def foreign_data(node: RunningNode) -> tuple[str, ...]:
    member = node.dir / "state/etcd/member"
    member.mkdir(parents=True)
    (member.parent / "yrnode.json").write_text('{"cluster": "other", "node": "n7"}')
    return ("other/n7", "etcd.data_dir")


def data_without_owner(node: RunningNode) -> tuple[str, ...]:
    (node.dir / "state/etcd/member").mkdir(parents=True)
    return ("not made by yrnode", "etcd.data_dir")


def file_in_the_way(node: RunningNode) -> tuple[str, ...]:
    (node.dir / "log").write_text("")
    return ("log_dir", "is a file")


def run_dir_too_long(node: RunningNode) -> tuple[str, ...]:
    change_file(node, {"run_dir": f"./{'r' * 60}"})
    return ("run_dir", "shorter")


def group_names_itself(node: RunningNode) -> tuple[str, ...]:
    change_file(node, {"groups.serve.restart_with": ["serve"]})
    return ("groups.serve.restart_with", "itself")


@pytest.mark.parametrize(
    "break_configuration",
    [
        broken_yaml,
        unknown_key,
        wrong_unit,
        node_not_in_file,
        no_such_file,
        missing_binary,
        missing_model,
        incomplete_model,
        foreign_data,
        data_without_owner,
        file_in_the_way,
        run_dir_too_long,
        group_names_itself,
    ],
)
def test_invalid_configurations_are_rejected(
    node: RunningNode, break_configuration: Callable[[RunningNode], tuple[str, ...]]
) -> None:
    words = break_configuration(node)
    before = sorted(node.dir.rglob("*"))
    done = call_yrnode("run", "--config", node.config)
    assert done.returncode == 2, done
    assert done.stdout == ""
    lines = done.stderr.strip().splitlines()
    assert len(lines) == 1, lines
    for word in words:
        assert word in lines[0]
    assert sorted(node.dir.rglob("*")) == before, "something was left behind"
    assert node.left() == []


def test_an_unknown_node_is_rejected(node: RunningNode) -> None:
    done = node.cli("run", "--node", "n9")
    assert done.returncode == 2
    (line,) = done.stderr.strip().splitlines()
    assert "n9" in line
    assert "n0" in line


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("setpriv") is None, reason="drops a capability of root")
def test_missing_permissions_are_reported(node: RunningNode) -> None:
    state = node.dir / "state"
    state.mkdir(mode=0o700)
    os.chown(state, 65534, 65534)
    argv = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", str(BIN / "yrnode"), "run"]
    done = subprocess.run(
        [*argv, "--config", str(node.config)], capture_output=True, text=True, timeout=scale(90), check=False
    )
    assert done.returncode == 2, done
    (line,) = done.stderr.strip().splitlines()
    assert "no permission" in line
    assert str(state) in line


@pytest.fixture
def full(node: RunningNode) -> Iterator[Path]:
    where = node.dir / "log"
    where.mkdir()
    done = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(where)], check=False)
    if done.returncode != 0:
        pytest.skip("cannot mount a small tmpfs here")
    yield where
    subprocess.run(["umount", str(where)], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small tmpfs")
def test_a_full_disk_is_reported(node: RunningNode, full: Path) -> None:
    done = node.cli("run")
    assert done.returncode == 2
    (line,) = done.stderr.strip().splitlines()
    assert "disk full" in line
    assert str(full) in line
