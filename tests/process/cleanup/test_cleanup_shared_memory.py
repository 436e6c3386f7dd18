"""Shared memory of ended instances is recorded until no process maps it. Directories in use are found."""

from __future__ import annotations

import json
import mmap
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.attacker import open_directory
from yrnode.process import process_table
from yrnode.process.cleanup import directory_users, shared_memory
from yrnode.process.shared_memory import SharedMemorySegment, find_segment


@pytest.fixture
def segment() -> Iterator[Path]:
    path = Path(f"/dev/shm/psm_yrnode-test-{os.getpid()}")
    path.write_bytes(b"x" * 4096)
    yield path
    path.unlink(missing_ok=True)


def began() -> int:
    """The start of an instance that starts now: older processes cannot map its files."""
    proc = process_table.read_process(os.getpid())
    assert proc is not None
    return proc.start_ticks


def of(path: Path) -> SharedMemorySegment:
    segment = find_segment(str(path))
    assert segment is not None
    return segment


def test_mapped_memory_is_recorded_and_removed_later(segment: Path, tmp_path: Path) -> None:
    file = of(segment)
    with segment.open("r+b") as f, mmap.mmap(f.fileno(), 4096):
        assert shared_memory.remove_instance_memory(tmp_path, [file], began()) == []
        assert shared_memory.load_remaining_memory(tmp_path) == {file: began()}
        assert segment.exists()
    assert shared_memory.remove_instance_memory(tmp_path) == [file]
    assert (segment.exists(), list(tmp_path.iterdir())) == (False, [])
    assert shared_memory.remove_instance_memory(tmp_path) == []


def test_a_new_file_with_the_same_name_is_not_removed(segment: Path, tmp_path: Path) -> None:
    file = of(segment)
    replaced = segment.with_name(f"{segment.name}-new")
    replaced.write_bytes(b"y")
    replaced.rename(segment)
    assert shared_memory.remove_instance_memory(tmp_path, [file], began()) == []
    assert segment.read_bytes() == b"y"
    assert shared_memory.load_remaining_memory(tmp_path) == {}


BOOT = process_table.read_boot_id()


@pytest.mark.parametrize(
    "content",
    [
        *("", "{", "[]", '{"segments": []}', '{"boot": "another", "segments": [["/etc/x", 1, 1, 1]]}'),
        json.dumps({"boot": BOOT, "segments": 7}),
        json.dumps({"boot": BOOT, "segments": [["/dev/shm/x", 1]]}),
        f'{{"boot": "{BOOT}", "segments": [["/dev/shm/x", 1, 1, 1e999]]}}',
    ],
)
def test_a_damaged_list_of_leftover_memory_is_ignored(tmp_path: Path, content: str) -> None:
    (tmp_path / shared_memory.LEFTOVERS_FILE).write_text(content)
    assert shared_memory.load_remaining_memory(tmp_path) == {}


def test_a_directory_with_a_listening_socket_or_a_locked_file_is_in_use(tmp_path: Path) -> None:
    import fcntl
    import socket

    folder = tmp_path / "uds"
    assert directory_users.find_directory_user(folder) == ""
    folder.mkdir()
    (tmp_path / "uds-other").mkdir()
    with socket.socket(socket.AF_UNIX) as s:
        s.bind(str(folder / "a"))
        s.listen()
        assert directory_users.find_directory_user(folder).startswith(f"pid {os.getpid()} (")
        assert directory_users.find_directory_user(folder).endswith(str(folder / "a"))
        assert directory_users.find_directory_user(tmp_path / "uds-other") == ""
    assert directory_users.find_directory_user(folder) == "", "no process listens on the socket any more"
    for lock in (fcntl.flock, fcntl.lockf):
        with (folder / "LOCK").open("w") as f:
            lock(f, fcntl.LOCK_EX)
            assert directory_users.find_directory_user(folder).endswith(str(folder / "LOCK"))
        assert directory_users.find_directory_user(folder) == ""


def test_a_socket_name_with_a_line_break_cannot_forge_a_user() -> None:
    """The second line of its name looks like a line of /proc/net/unix."""
    with open_directory() as place, socket.socket(socket.AF_UNIX) as forged:
        folder = place / "r"
        folder.mkdir()
        # Relative to the working directory, the slashes in the name need no directories.
        before = os.getcwd()
        (place / f"x\n0: 2 0 0 1 1 9 {folder}").mkdir(parents=True)
        os.chdir(place)
        try:
            forged.bind(f"x\n0: 2 0 0 1 1 9 {folder}/a")
        finally:
            os.chdir(before)
        forged.listen()
        assert f" 9 {folder}/a\n" in Path("/proc/net/unix").read_text()
        assert directory_users.find_directory_user(folder) == ""


def test_only_a_file_that_no_process_maps_is_named_and_it_remains(
    segment: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_memory, "list_shared_memory", lambda: (str(segment),))
    segment.write_bytes(bytes(2 << 20))
    with segment.open("r+b") as file, mmap.mmap(file.fileno(), 0):
        assert shared_memory.describe_unused_memory(4 << 20) == ""
    assert f"2 MiB that no process here maps: {segment.name}" in shared_memory.describe_unused_memory(4 << 20)
    assert shared_memory.describe_unused_memory(1 << 30) == "", "something else fills it"
    assert segment.exists()
    monkeypatch.setattr(shared_memory, "read_memory_users", lambda: ({}, 1))
    monkeypatch.setattr(os, "geteuid", lambda: segment.stat().st_uid + 1)
    assert shared_memory.describe_unused_memory(4 << 20) == "", "its owner's processes cannot be examined"
