"""Logs are limited while components write to them, also on a full disk."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.tmpfs import tmpfs
from tests.support.waiting import scale, until
from yrnode.process import instance_output
from yrnode.process.log_rotation import (
    TAIL_BYTES,
    Rotation,
    check_removed_output,
    get_used_bytes,
    list_rotated_files,
    rotate_log,
)
from yrnode.util.synced_files import replace_file

KB = 1024
WRITER = """
import os, sys, time
for i in range(int(sys.argv[1])):
    os.write(1, b"line %07d %s\\n" % (i, b"x" * 80))
    if i % 500 == 0:
        time.sleep(0.0036)  # at most 13 MB/s, what a worker without etcd writes
"""


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "etcd.log"


@pytest.fixture
def small() -> Iterator[Path]:
    """A file system of 1 MB."""
    with tmpfs("1m") as folder:
        yield folder


def names(folder: Path) -> list[str]:
    return sorted(p.name for p in folder.iterdir())


def test_small_missing_and_special_files_are_not_rotated(tmp_path: Path, log: Path) -> None:
    assert rotate_log(log, 10) is None
    log.write_bytes(b"123456789")
    assert rotate_log(log, 10) is None
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "folder").mkdir()
    (tmp_path / "loop").symlink_to("loop")
    for name in ("pipe", "folder", "loop"):
        assert rotate_log(tmp_path / name, 0) is None
    assert names(tmp_path) == ["etcd.log", "folder", "loop", "pipe"]


def test_the_newest_file_is_number_one_and_the_oldest_is_removed(log: Path) -> None:
    for i in range(6):
        log.write_bytes(b"%d" % i * 5000)
        assert rotate_log(log, 4096, keep=3) == Rotation(0)
        assert log.read_bytes() == b""
    assert [p.name for p in list_rotated_files(log)] == ["etcd.log.3", "etcd.log.2", "etcd.log.1"]
    assert [p.read_bytes()[:1] for p in list_rotated_files(log)] == [b"3", b"4", b"5"]
    assert ((log.parent / "etcd.log.1").stat().st_mode & 0o7777, len(names(log.parent))) == (0o640, 4)


def test_surplus_rotated_files_are_removed_and_other_files_stay(log: Path) -> None:
    for name in ("etcd.log.1", "etcd.log.2", "etcd.log.9", "etcd.log.x", "etcd.log.-1", "etcd.log.gz", "other.log.1"):
        log.with_name(name).write_text(name)
    log.write_bytes(b"x" * 5000)
    assert rotate_log(log, 4096, keep=2) is not None
    assert names(log.parent) == [
        "etcd.log", "etcd.log.-1", "etcd.log.1", "etcd.log.2", "etcd.log.gz", "etcd.log.x", "other.log.1",
    ]  # fmt: skip
    assert log.with_name("etcd.log.2").read_text() == "etcd.log.1"


def test_a_running_writer_loses_next_to_nothing(log: Path) -> None:
    count = 100_000
    with log.open("ab") as out:
        child = subprocess.Popen([sys.executable, "-S", "-c", WRITER, str(count)], stdout=out)
    done: list[int] = []
    deadline = time.monotonic() + scale(60)
    while child.poll() is None:
        assert time.monotonic() < deadline
        done += [each.lost_bytes for each in [rotate_log(log, 512 * KB, keep=1000)] if each is not None]
        time.sleep(0.001)
    lines = b"".join(p.read_bytes() for p in [*list_rotated_files(log), log]).splitlines()
    whole = [int(x.split()[1]) for x in lines if x.startswith(b"line ") and len(x) == 93]
    assert len(done) >= 5
    assert whole == sorted(set(whole)), "in order, none twice"
    unexplained = (count - len(whole)) * 94 - sum(done)
    assert unexplained < count * 94 / 20, f"{unexplained} bytes lost in {len(done)} rotations"


def test_holes_are_neither_counted_nor_copied(log: Path) -> None:
    with log.open("wb", buffering=0) as out:
        out.write(b"a" * 300 * KB)
        assert rotate_log(log, 256 * KB) is not None
        out.write(b"b" * 100 * KB)
        assert log.stat().st_size == 400 * KB
        assert get_used_bytes(log.stat()) <= 104 * KB
        assert rotate_log(log, 256 * KB) is None, "it has 400 KB, of which 300 KB are a hole"
        out.write(b"b" * 200 * KB)
        assert rotate_log(log, 256 * KB) is not None
    one = log.with_name("etcd.log.1").read_bytes()
    assert one.lstrip(b"\0") == b"b" * 300 * KB
    assert len(one) < 310 * KB


def test_only_the_last_whole_lines_of_a_huge_log_are_kept(log: Path) -> None:
    lines = [b"line %06d" % i for i in range(100_000)]
    log.write_bytes(b"\n".join(lines) + b"\n")
    size = log.stat().st_size
    found = rotate_log(log, 128 * KB)
    kept = log.with_name("etcd.log.1").read_bytes().splitlines()
    assert kept == lines[-len(kept) :]
    assert 255 * KB < len(kept) * 12 <= 256 * KB
    assert found == Rotation(size - len(kept) * 12, is_disk_full=False)


def test_an_endless_line_is_cut(log: Path) -> None:
    log.write_bytes(b"\xff\xc3(" * (50 * KB * KB // 3))
    found = rotate_log(log, KB * KB)
    assert found is not None
    assert log.stat().st_size == 0
    assert log.with_name("etcd.log.1").stat().st_size == 2 * KB * KB
    assert "�" in "".join(instance_output.read_instance_output(log, "none"))


def test_old_files_are_removed_if_the_copy_has_no_room(small: Path) -> None:
    log = small / "worker.log"
    log.with_name("worker.log.2").write_bytes(b"2" * 400 * KB)
    log.with_name("worker.log.1").write_bytes(b"1" * 200 * KB)
    log.write_bytes(b"0" * 300 * KB)
    assert rotate_log(log, 256 * KB) == Rotation(0)
    assert names(small) == ["worker.log", "worker.log.1", "worker.log.2"], "only the oldest was removed"
    assert [p.read_bytes()[:1] for p in list_rotated_files(log)] == [b"1", b"0"]


def test_the_end_is_kept_on_a_full_disk(small: Path) -> None:
    log, other = small / "worker.log", small / "other"
    log.write_bytes(b"old\n" * 25 * KB + b"last words\n")
    with contextlib.suppress(OSError), other.open("wb", buffering=0) as out:
        while out.write(b"x" * 4096):
            pass
    assert os.statvfs(small).f_bavail == 0
    found = rotate_log(log, 64 * KB)
    assert found is not None
    assert log.stat().st_size == 0
    kept = log.with_name("worker.log.1").read_bytes()
    assert kept.startswith(b"--- yrnode: ")
    assert kept.endswith(b"last words\n")


def test_a_failed_write_names_its_file(small: Path) -> None:
    with pytest.raises(OSError, match=f"No space left on device: '{small}/state.json'"):
        replace_file(small / "state.json", bytes(2 * KB * KB))


def test_only_the_last_megabyte_of_a_large_log_is_kept_on_a_full_disk() -> None:
    with tmpfs("8m") as folder:
        log = folder / "worker.log"
        log.write_bytes(b"x" * 7 * KB * KB + b"end\n")
        assert rotate_log(log, 4 * KB * KB) == Rotation(7 * KB * KB + 4 - TAIL_BYTES, is_disk_full=True)
        assert log.with_name("worker.log.1").read_bytes().endswith(b"xend\n")


def test_a_log_is_truncated_if_no_inode_is_free() -> None:
    with tmpfs("1m,nr_inodes=3") as folder:
        log = folder / "worker.log"
        log.write_bytes(b"x" * 300 * KB)
        (folder / "other").touch()
        assert rotate_log(log, 256 * KB) is not None
        assert names(folder) == ["other", "worker.log"]
        assert log.stat().st_size == 0


def test_on_a_read_only_file_system_nothing_changes() -> None:
    with tmpfs("1m") as folder:
        log = folder / "worker.log"
        log.write_bytes(b"x" * 300 * KB)
        subprocess.run(["mount", "-o", "remount,ro", folder], check=True)
        assert rotate_log(log, 256 * KB) is None
        assert log.stat().st_size == 300 * KB


async def test_a_removed_log_that_is_still_written_is_truncated(spawn, log: Path) -> None:
    with log.open("ab") as out:
        child = spawn(["/bin/sh", "-c", "head -c 400000 /dev/zero; exec sleep 60"], stdout=out)
    await until(lambda: log.stat().st_size == 400_000)
    file = log.stat().st_dev, log.stat().st_ino
    assert check_removed_output(child.pid, file, 256 * KB) is None, "the log exists"
    log.unlink()
    assert check_removed_output(child.pid, (file[0], file[1] + 1), 256 * KB) is None, (
        "not the log that it was started with"
    )
    assert check_removed_output(child.pid, file, 512 * KB) == 400_000
    check_removed_output(child.pid, file, 256 * KB)
    assert check_removed_output(child.pid, file, 256 * KB) == 0
    child.kill()
    child.wait()
    assert check_removed_output(child.pid, file) is None


def test_output_is_read_across_a_rotation(log: Path) -> None:
    log.write_bytes(
        b"--- yrnode: etcd instance aa generation 1\nold\n--- yrnode: etcd instance bb generation 2\none\n"
    )
    assert rotate_log(log, 60) is not None
    with log.open("ab") as f:
        f.write(b"two\n")
    assert instance_output.read_instance_output(log, "bb") == ["one", "two"]
