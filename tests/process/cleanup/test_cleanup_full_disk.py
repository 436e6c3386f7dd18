"""Full and read-only disks are reported, with the component that fills them."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.tmpfs import fill, tmpfs
from yrnode.model.check_result import CheckStatus
from yrnode.programs.base.checks import disk

MB = 1024**2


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
