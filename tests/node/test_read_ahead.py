"""Weights are read into the page cache before a start."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.programs.preflight.contexts import create_context
from tests.support.accounts import system_users
from tests.support.cluster_file import ClusterFile
from tests.support.freezable_mount import FreezableMount
from tests.support.node_state import create_node_state
from tests.support.page_cache import clear_file, evict_file, read_share
from tests.support.python_builds import create_memory_file
from tests.support.tmpfs import mounted, tmpfs
from tests.support.waiting import until
from yrnode.cli.status_tables import format_weights
from yrnode.features.read_ahead import feature, read_ahead_helper
from yrnode.features.read_ahead.feature import WeightStatus
from yrnode.model.rendered import RenderedRevision, RevisionView
from yrnode.model.spec import WeightSource
from yrnode.model.units import MB
from yrnode.node.state import NodeState
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.base.spec.account import find_account
from yrnode.programs.datasystem.worker_memory import read_touched_bytes


@pytest.fixture
def ramfs(tmp_path: Path) -> Iterator[Path]:
    """A directory whose pages stay resident. Some hosts reclaim the idle pages of a disk within seconds."""
    (tmp_path / "ramfs").mkdir()
    with mounted(tmp_path / "ramfs", "8m", "ramfs") as directory:
        yield directory


def create_model(directory: Path) -> list[Path]:
    """Two files of 1 MB that are not resident."""
    directory.mkdir()
    (directory / "config.json").write_text('{"model_type": "demo"}')
    files = [directory / f"model-{number}.safetensors" for number in range(2)]
    for file in files:
        clear_file(file, MB)
    assert not any(map(read_share, files))
    return files


def create_state(directory: Path, *models: Path, **keys: object) -> NodeState:
    """A node before its first start, with a group for each model."""
    groups = {
        f"g{at}": {"ranks": {"n0": 1}, "model": str(model), "port": 7000 + at, "devices": {"n0": [at]}}
        for at, model in enumerate(models)
    }
    file = ClusterFile(cluster="c", nodes={"n0": {"address": "127.0.0.1"}}, groups=groups, **keys)
    specs = tuple(create_context(directory, str(file)).specs)
    state, rendered = create_node_state(specs, 0.0), {"1": RenderedRevision(specs, (), {}, {})}
    state.revisions = RevisionView("1", rendered=rendered, assigned=dict.fromkeys(groups, "1"))
    return state


async def run_until(state, condition):
    """Return the status of each group's weights, once it meets the condition."""
    reader = feature.ReadAhead(SimpleNamespace(state=state))
    try:
        await until(lambda: condition(reader.weights), report=lambda: reader.weights)
    finally:
        await reader.close()
    assert condition(reader.weights), reader.weights
    return reader.weights


@pytest.mark.parametrize(
    ("present", "load_format", "loaded"),
    [
        ("m-10.safetensors m-2.safetensors m.bin ._m.safetensors", "auto", "m-2.safetensors m-10.safetensors"),
        ("a.safetensors b.safetensors model.safetensors.index.json", "auto", "b.safetensors"),
        ("consolidated.safetensors m.safetensors", "auto", "consolidated.safetensors"),
        ("m.bin optimizer.bin m.pt", "auto", "m.bin"),
        ("m.safetensors m.pt", "pt", "m.pt"),
        ("m.safetensors", "dummy", ""),
    ],
)
def test_only_files_that_vllm_loads(tmp_path: Path, present: str, load_format: str, loaded: str) -> None:
    for name in present.split():
        (tmp_path / name).write_text('{"weight_map": {"x": "b.safetensors", "y": "/etc/passwd"}}')
    os.mkfifo(tmp_path / "pipe.safetensors")
    assert [file.name for file in read_ahead_helper.list_weight_files(tmp_path, load_format)] == loaded.split()


def test_reading_ends_in_time_and_continues_up_to_the_limit(tmp_path: Path) -> None:
    files = [tmp_path / f"model-{number}.safetensors" for number in range(3)]
    for file in files:
        file.write_bytes(os.urandom(MB))
        evict_file(file)
    if any(map(read_share, files)):
        pytest.skip("this file system keeps its files in memory")
    assert read_ahead_helper.read_weights(str(tmp_path), "auto", (), 0, 3 * MB, 1e-9) == (3 * MB, MB, MB)
    evict_file(files[0])
    assert read_ahead_helper.read_weights(str(tmp_path), "auto", (), MB, 2 * MB, 60)[2] == 2 * MB
    assert [read_share(file) == 1 for file in files] == [False, True, False]


def test_files_are_opened_as_the_user_of_the_ranks() -> None:
    account = find_account(system_users()[0])
    with tmpfs("1m") as model:
        file, source = model / "m.safetensors", WeightSource(str(model), "auto")
        file.write_text("x")
        file.chmod(0o644)
        assert feature.run_helper(source, account, 0, 1) == (WeightStatus(1, 1), 1)
        with use_rights_of(account):
            assert read_ahead_helper.read_weights(str(model), "auto", (), 0, 1, 60) == (1, None, 1)
        file.chmod(0o640)
        assert feature.run_helper(source, account, 0, 1)[0].error == "Permission denied"


def test_only_written_shared_memory_counts_as_touched() -> None:
    before = read_touched_bytes(os.getpid())
    with open(create_memory_file("datasystem"), "wb", buffering=0) as file:
        file.truncate(64 * MB)
        file.write(bytes(2 * MB))
        assert read_touched_bytes(os.getpid()) - before == 2 * MB


def test_it_can_be_turned_off(tmp_path: Path) -> None:
    state = create_state(tmp_path, tmp_path, restarts={"read_ahead": False})
    assert state.components["rank/g0/0"].spec.weights is None


@pytest.mark.parametrize(
    ("file_system", "model", "restarts", "is_read"),
    [
        ("xfs", "shared", {}, True),
        ("xfs", "links", {}, True),
        *((kind, "shared", {}, False) for kind in ("nfs4", "lustre", "fuse.sshfs", "dpc")),
        ("nfs4", "link", {}, False),
        ("nfs4", "links", {}, False),
        ("nfs4", "shared", {"read_ahead": True}, True),
    ],
)
def test_by_default_only_a_local_disk_is_read(tmp_path, ramfs, monkeypatch, file_system, model, restarts, is_read):
    files = create_model(ramfs / "shared")
    (ramfs / "link").symlink_to(ramfs / "shared")
    (ramfs / "links").mkdir()
    for file in files:
        (ramfs / "links" / file.name).symlink_to(file)
    mounts = tmp_path / "mountinfo"
    mounts.write_text(f"1 0 8:1 / / rw - ext4 a rw\n2 1 0:9 / {ramfs}/shared rw - {file_system} b rw\n")
    monkeypatch.setattr(feature, "MOUNTS_FILE", mounts)
    monkeypatch.setattr(feature, "read_budget", lambda worker: 4 * MB)
    state = create_state(tmp_path, ramfs / model, restarts=restarts)
    # Weights that are not read are still measured, and get no limit.
    expected = WeightStatus(2 * MB, 2 * MB, 2 * MB) if is_read else WeightStatus(2 * MB, 0)
    asyncio.run(run_until(state, lambda weights: weights.get("g0") == expected))
    assert [read_share(file) == 1 for file in files] == [is_read] * len(files)


def test_models_share_the_budget_and_groups_share_a_model(tmp_path, ramfs, monkeypatch):
    monkeypatch.setattr(feature, "read_budget", lambda worker: 3 * MB)
    create_model(ramfs / "a")
    create_model(ramfs / "b")
    state = create_state(tmp_path, ramfs / "a", ramfs / "a", ramfs / "b")
    found = asyncio.run(
        run_until(state, lambda weights: sum(bool(w.limit_bytes) > w.is_reading for w in weights.values()) == 3)
    )
    assert found["g0"] is found["g1"]
    assert {format_weights(vars(weights)) for weights in found.values()} == {
        "100 % of 2.0 MB resident",
        "50 % of 2.0 MB resident; free memory limits read-ahead to 50 %",
    }


def test_a_frozen_mount_delays_neither_another_model_nor_the_exit(tmp_path, ramfs, monkeypatch):
    monkeypatch.setattr(feature, "read_budget", lambda worker: 4 * MB)
    files = create_model(ramfs / "local")
    state = create_state(tmp_path, tmp_path / "remote", ramfs / "local")
    with contextlib.closing(FreezableMount(tmp_path / "remote", "fuse")) as mount, mount.frozen():
        asyncio.run(run_until(state, lambda _: all(read_share(file) == 1 for file in files)))
