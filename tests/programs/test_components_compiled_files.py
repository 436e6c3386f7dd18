"""Where the ranks keep compiled files, and what `yrnode check` reports about it."""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import subprocess
import time
from dataclasses import replace
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from tests.support.accounts import system_users
from tests.support.freezable_mount import FreezableMount
from tests.support.tmpfs import tmpfs
from tests.support.vllm_package import install_fake_vllm
from tests.support.waiting import wait_until
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.account import find_account
from yrnode.programs.vllm.preflight.fast_recovery import check_compiled_files
from yrnode.programs.vllm.spec import compiled_files
from yrnode.programs.vllm.spec.compiled_files import choose_compile_variables, keep_compile_dir, prepare_compile_dir
from yrnode.util.failure_counts import FailureCounter

ROOT, PREFIX = "VLLM_CACHE_ROOT", "PYTHONPYCACHEPREFIX"
PACKAGES = "lib/python3.11/site-packages"


def create_rank(directory: Path, version: str = "0.32.0") -> ComponentSpec:
    text = CLUSTER.replace("[python, -m, x]", str(install_fake_vllm(directory, version)))
    return create_context(directory, text).specs[-1]


def create_file(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


def test_the_directories_are_named_by_user_and_versions(tmp_path: Path) -> None:
    rank = create_rank(tmp_path, "0.32.0+cpu")
    (tmp_path / PACKAGES / "torch-2.13.0.dist-info").mkdir()
    variables = prepare_compile_dir(rank)
    assert set(variables) == {ROOT, "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "ASCEND_CACHE_PATH"}
    directory = tmp_path / f"state/compiled/uid-{os.geteuid()}/vllm-0.32.0.cpu_torch-2.13.0"
    assert set(map(Path, variables.values())) == set(directory.iterdir()) - {directory / f".yrnode-{directory.name}"}


def test_the_version_is_found_behind_a_wrapper(tmp_path: Path) -> None:
    rank = create_rank(tmp_path)
    wrapped = replace(rank, argv=("/usr/bin/nice", *rank.argv), program_length=2)
    assert prepare_compile_dir(wrapped) == prepare_compile_dir(rank)


def test_only_a_new_version_needs_much_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = prepare_compile_dir(rank := create_rank(tmp_path))
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 1, 0, 0, 2**29, 0, 0, 0, 0, 0)))
    assert prepare_compile_dir(rank) == variables != {}
    (tmp_path / PACKAGES / "torch-2.13.0.dist-info").mkdir()
    assert prepare_compile_dir(rank) == {}


def test_variables_of_the_cluster_file_win(tmp_path: Path) -> None:
    env = {"XDG_CACHE_HOME": "/a", "TRITON_CACHE_DIR": "/b"}
    rank = replace(create_rank(tmp_path), env=env, unset_env=("ASCEND_CACHE_PATH",))
    assert set(prepare_compile_dir(rank)) == {"TORCHINDUCTOR_CACHE_DIR"}


@pytest.mark.parametrize("sources", [PACKAGES, "editable"])
def test_bytecode_is_kept_only_if_the_installation_has_none(tmp_path: Path, sources: str) -> None:
    rank, engine = create_rank(tmp_path), tmp_path / sources / "vllm/v1/engine"
    origin = json.dumps({"url": (tmp_path / "editable").as_uri()})
    (tmp_path / PACKAGES / "vllm-0.32.0.dist-info/direct_url.json").write_text(origin)
    create_file(engine / "core.py")
    create_file(bytecode := engine / "__pycache__/core.cpython-311.pyc")
    assert PREFIX not in prepare_compile_dir(rank)
    bytecode.unlink()
    assert PREFIX not in prepare_compile_dir(replace(rank, env={"PYTHONDONTWRITEBYTECODE": "1"}))
    assert PREFIX in prepare_compile_dir(rank)
    bytecode.touch()
    assert PREFIX in prepare_compile_dir(rank)


def test_the_three_versions_that_were_started_last_are_kept_and_those_in_use(tmp_path: Path) -> None:
    user_dir = tmp_path / f"state/compiled/uid-{os.geteuid()}"
    for started_at, name in enumerate(("notes", "vllm-1", "vllm-4", "vllm-4.copy", "vllm-5", "vllm-2", "vllm-3")):
        create_file(user_dir / name / f".yrnode-{name.removesuffix('.copy')}")
        (user_dir / name / "kernel.so").write_bytes(b"code")
        os.utime(user_dir / name, (started_at, started_at))
    with open(user_dir / "vllm-5/kernel.so", "r+b") as library, mmap.mmap(library.fileno(), 0):
        prepare_compile_dir(create_rank(tmp_path, "1"))
        # The oldest one is removed last.
        wait_until(lambda: not (user_dir / "vllm-4").exists())
    assert sorted(os.listdir(user_dir)) == ["notes", "vllm-1", "vllm-2", "vllm-3", "vllm-4.copy", "vllm-5"]


@pytest.mark.parametrize("has_served", [True, False])
def test_an_empty_directory_is_kept_only_if_the_group_serves(tmp_path: Path, has_served: bool) -> None:
    rank = create_rank(tmp_path)
    shared = prepare_compile_dir(rank)
    create_file(graph := Path(shared[ROOT], "graph"))
    earlier = prepare_compile_dir(rank, recompile=True)
    keep_compile_dir(rank)
    create_file(Path(earlier[ROOT], "graph"))

    tried = prepare_compile_dir(rank, recompile=True)
    assert {name: os.listdir(path) for name, path in tried.items()} == {name: [] for name in shared}
    assert prepare_compile_dir(replace(rank, working_dir=tmp_path / "rank-other-0")) == shared
    assert choose_compile_variables(rank) == tried
    if has_served:
        keep_compile_dir(rank)
    used, unused = (tried, earlier) if has_served else (earlier, tried)
    assert prepare_compile_dir(rank) == used
    wait_until(lambda: not Path(unused[ROOT]).parent.exists())
    assert graph.exists()


def test_an_empty_directory_replaces_those_of_the_user_until_they_change(tmp_path: Path) -> None:
    env = {ROOT: "/own", "XDG_CACHE_HOME": "/models", PREFIX: "/bytecode"}
    rank = replace(create_rank(tmp_path), env=env, unset_env=("ASCEND_CACHE_PATH",))
    tried = prepare_compile_dir(rank, recompile=True)
    assert set(tried) == {ROOT, PREFIX, "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"}
    keep_compile_dir(rank)
    assert prepare_compile_dir(rank) == tried
    assert ROOT not in prepare_compile_dir(replace(rank, env=env | {ROOT: "/new"}))


@pytest.mark.parametrize(
    ("flags", "is_ignored"),
    [
        (("--compilation-config", '{"mode": 3, "cache_dir": "/c"}'), True),
        (("--compilation-config.cache_dir", "/c"), True),
        (("--compilation-config", "{}", "--download-dir", "/cache_dir"), False),
    ],
)
def test_the_directory_of_a_flag_is_ignored_in_the_try(
    tmp_path: Path, flags: tuple[str, ...], is_ignored: bool
) -> None:
    rank = create_rank(tmp_path)
    rank = replace(rank, argv=(*rank.argv, *flags))
    assert ("VLLM_DISABLE_COMPILE_CACHE" in prepare_compile_dir(rank, recompile=True)) == is_ignored
    assert "VLLM_DISABLE_COMPILE_CACHE" not in prepare_compile_dir(rank)


def test_another_user_has_a_private_directory_and_gains_nothing_by_links(tmp_path: Path) -> None:
    user = system_users()[0]
    with tmpfs("2g") as volume:
        rank = replace(
            create_rank(tmp_path), argv=("/vllm", "serve"), account=find_account(user), compile_dir=volume / "c"
        )
        version = Path(prepare_compile_dir(rank)[ROOT]).parent
        assert (version.owner(), version.parent.stat().st_mode & 0o777) == (user, 0o700)
        assert Path(prepare_compile_dir(rank, recompile=True)[ROOT]).parent.owner() == user
        (volume / "foreign").mkdir(0o755)
        version.rename(version.with_name("moved"))
        version.symlink_to(volume / "foreign")
        assert prepare_compile_dir(rank) == {}
        assert not os.listdir(volume / "foreign")
        assert prepare_compile_dir(replace(rank, account=None, compile_dir=version.parent / "c")) == {}


@pytest.mark.parametrize(
    ("options", "mode", "problem"),
    [
        ("ro", 0o755, "read-only"),
        ("noexec", 0o755, "noexec"),
        ("size=1m", 0o755, "1 GB"),
        ("rw", 0o1777, "other users"),
    ],
)
def test_an_unusable_directory_is_reported_and_not_used(
    tmp_path: Path, options: str, mode: int, problem: str
) -> None:
    with tmpfs("2g") as volume:
        volume.chmod(mode)
        subprocess.run(["mount", "-o", f"remount,{options}", volume], check=True)
        context = create_context(tmp_path, f"{CLUSTER}restarts: {{compile_dir: {volume}}}")
        (finding,) = check_compiled_files(context)
        assert problem in finding.message
        assert prepare_compile_dir(context.specs[-1]) == {}


@pytest.mark.parametrize(("options", "problem", "is_used"), [("ro", "read-only", False), ("size=500m", "1 GB", True)])
def test_a_try_that_the_directory_prevents_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, problem: str, is_used: bool
) -> None:
    monkeypatch.setattr(compiled_files, "DROPS", drops := FailureCounter(600))
    with tmpfs("2g") as volume:
        rank = replace(create_rank(tmp_path), compile_dir=volume / "compiled")
        shared = prepare_compile_dir(rank)
        assert ROOT in shared
        subprocess.run(["mount", "-o", f"remount,{options}", volume], check=True)
        expected = shared if is_used else {}
        assert (prepare_compile_dir(rank), drops.list_recent(time.monotonic())) == (expected, {})
        assert prepare_compile_dir(rank, recompile=True) == expected
        keep_compile_dir(rank)
        assert choose_compile_variables(rank) == expected
    (drop,) = drops.list_recent(time.monotonic()).values()
    assert problem in str(drop.error)


def test_a_rank_that_writes_no_bytecode_keeps_its_own_in_the_try(tmp_path: Path) -> None:
    rank = replace(create_rank(tmp_path), env={PREFIX: "/bytecode", "PYTHONDONTWRITEBYTECODE": "1"})
    assert prepare_compile_dir(rank, recompile=True).keys() & {ROOT, PREFIX} == {ROOT}


def test_a_frozen_mount_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled_files, "TIMEOUT_S", 0.1)
    rank = replace(create_rank(tmp_path), compile_dir=tmp_path / "remote/compiled")
    with contextlib.closing(FreezableMount(tmp_path / "remote", "fuse")) as mount, mount.frozen():
        assert prepare_compile_dir(rank) == {}


@pytest.mark.parametrize(
    ("kind", "more", "advice"),
    [
        ("ext4", "", ""),
        ("overlay", "", "restarts.compile_dir"),
        ("tmpfs", "", "restarts.compile_dir"),
        ("ext4", "env: {VLLM_CACHE_ROOT: /own}", ROOT),
    ],
)
def test_check_warns_about_places_that_do_not_last(tmp_path: Path, kind: str, more: str, advice: str) -> None:
    create_file(mounts := tmp_path / "proc/self/mountinfo")
    mounts.write_text(f"1 0 0:1 / / rw - overlay x rw\n2 1 0:2 / {tmp_path}/state rw - {kind} x rw\n")
    (finding,) = check_compiled_files(create_context(tmp_path, CLUSTER + more, root=tmp_path))
    assert (finding.severity.value, finding.advice.rpartition(" ")[2]) == ("warning" if advice else "good", advice)
