"""Full and read-only disks are reported, and do not affect running components."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import change_file
from tests.support.tmpfs import tmpfs
from tests.support.waiting import scale
from yrnode.model.check_result import CheckStatus
from yrnode.programs.base.checks import disk

MB = 1024**2


def fill(folder: Path) -> Path:
    """Create a file that fills the disk."""
    path = folder / "filler"
    with contextlib.suppress(OSError), path.open("wb", buffering=0) as f:
        while f.write(b"x" * MB):
            pass
    with contextlib.suppress(OSError), path.open("ab", buffering=0) as f:
        while f.write(b"x" * 512):
            pass
    return path


def test_full_read_only_and_missing_directories_are_reported(tmp_path: Path) -> None:
    assert disk.probe_directory("log_dir", tmp_path, "").status is CheckStatus.OK
    assert list(tmp_path.iterdir()) == []
    with tmpfs("64m") as folder:
        assert disk.probe_directory("log_dir", folder, "").status is CheckStatus.OK
        filler = fill(folder)
        assert disk.probe_directory("log_dir", folder, "worker writes 13.0 MB/s").detail.endswith(
            "worker writes 13.0 MB/s"
        )
        assert f"{folder} is full: 0.0 MB" in disk.find_unwritable([folder])
        os.truncate(filler, filler.stat().st_size - MB // 2)
        assert f"{folder} is full: 0.5 MB" in disk.find_unwritable([folder]), "no room for a record and a log"
        os.truncate(filler, filler.stat().st_size - 2 * MB)
        assert disk.find_unwritable([tmp_path, folder]) == ""
        assert list(folder.iterdir()) == [filler]
        subprocess.run(["mount", "-o", "remount,ro", folder], check=True)
        assert disk.probe_directory("run_dir", folder, "").status is CheckStatus.FAIL
        assert str(folder) in disk.find_unwritable([folder])
    with tmpfs("64m,nr_inodes=66") as folder:
        for i in range(10):
            (folder / str(i)).touch()
        assert "55 inodes" in disk.probe_directory("state_dir", folder, "").detail
        assert disk.find_unwritable([folder]) == "", "there is still room for a record"
    gone = tmp_path / "gone"
    assert disk.probe_directory("run_dir", gone, "").status is CheckStatus.FAIL
    assert disk.find_unwritable([gone]) == ""


def test_simultaneous_disk_checks_do_not_interfere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fsync = os.fsync
    # Another check removes the file while this one still writes it.

    def sync_and_remove(fd: int) -> None:
        fsync(fd)
        for path in tmp_path.glob(".yrnode-probe*"):
            path.unlink()

    monkeypatch.setattr(disk.os, "fsync", sync_and_remove)
    assert disk.probe_directory("run_dir", tmp_path, "").status is CheckStatus.OK
    assert disk.find_unwritable([tmp_path]) == ""


def test_the_fastest_writer_is_reported_before_the_largest(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    a.mkdir()
    device = disk.get_device(tmp_path)
    growth = disk.DiskGrowth()
    assert growth.find_fastest_writer(device) == ("", "")
    (a / "old").write_bytes(b"x" * 40 * MB)
    b.write_bytes(b"x" * MB)
    files = {"etcd": [a], "worker": [b, tmp_path / "none"]}
    growth.add_sample(10.0, files)
    assert growth.find_fastest_writer(device) == ("etcd", "etcd holds 40 MB")
    b.write_bytes(b"x" * 5 * MB)
    growth.add_sample(12.0, files)
    assert growth.find_fastest_writer(device) == ("worker", "worker writes 2.0 MB/s")
    assert growth.find_fastest_writer(0) == ("", "")


def reported(node: RunningNode, check: str) -> str:
    """What the check of this node has found, empty if it passes or has not run yet."""
    result = node.status()["node_checks"].get(check, {})
    return str(result["detail"]) if result.get("status") == "fail" else ""


@pytest.mark.long
def test_full_directories_and_a_removed_log_are_reported_without_a_restart(node: RunningNode) -> None:
    before, names = node.pids(), ("state", "run", "log")
    log = node.dir / "log/etcd.log"
    log.unlink()
    fillers = [fill(node.dir / name) for name in names]
    try:
        details = node.wait("report", lambda: (e := [reported(node, f"{n}_dir") for n in names]) and all(e) and e, 30)
        assert [e.split(": ")[0] for e in details] == [f"{n}_dir {node.dir / n} is full" for n in names]
        removed = f"{log} of etcd was removed while it is written"
        node.wait("removed log", lambda: removed in reported(node, "logs"), 30)
        assert node.pids() == before
        assert node.get("/livez")[0] == 200
    finally:
        for filler in fillers:
            filler.unlink()
    node.wait("recovery", lambda: not any(reported(node, f"{n}_dir") for n in names) and node.status()["ready"], 30)
    assert node.pids() == before
    events = {(e["type"], e["message"].split()[0]) for e in node.events() if e["target"] == "node"}
    assert events >= {(what, f"{n}_dir") for what in ("check-failed", "check-passed") for n in names}


@pytest.mark.long
def test_a_component_waits_for_room_for_its_record(node: RunningNode) -> None:
    filler = fill(node.dir / "run")
    try:
        os.kill(node.pids()["rank/serve/0"], signal.SIGKILL)
        reason = node.wait(
            "waits", lambda: (r := node.component("rank/serve/0")["reason"]).count("is full") and r, 30
        )
        assert f"{node.dir / 'run'} is full" in reason
        assert node.component("rank/serve/0")["state"] == "cleaning"
        # It can be stopped all the same.
        assert node.cli("stop", "serve", "--yes").returncode == 0
        node.wait("stopped", lambda: node.component("rank/serve/0")["state"] == "stopped", 20)
        assert node.cli("start", "serve", "--yes").returncode == 0
    finally:
        filler.unlink()
    node.wait_ready(60)
    assert node.left()


@pytest.mark.long
def test_a_daemon_that_starts_on_a_full_disk_adopts_running_components(node: RunningNode) -> None:
    before = node.pids()
    fillers = [fill(node.dir / name) for name in ("state", "run", "log")]
    node.kill()
    node.start()
    try:
        node.wait("adopted", lambda: node.status()["ready"], 30)
        assert node.pids() == before
        node.wait("report", lambda: reported(node, "run_dir"), 30)
    finally:
        for filler in fillers:
            filler.unlink()
    node.wait("recovery", lambda: not reported(node, "run_dir"), 30)


@pytest.mark.long
def test_a_first_start_on_a_full_disk_is_rejected() -> None:
    with yrnode(node_file(1), start=False) as node, tmpfs("65m") as folder:
        change_file(node, {"run_dir": folder})
        fill(folder)
        node.start()
        assert node.process is not None
        assert node.process.wait(scale(30)) == 2
        assert "disk full: 0 MB free" in node.tail()
