"""Files of ended instances are removed."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from yrnode.process.cleanup.shared_memory import remove_instance_memory
from yrnode.process.cleanup.stale_files import remove_stale_files
from yrnode.process.shared_memory import SharedMemorySegment


def test_files_directories_and_sockets_are_removed_and_missing_ones_ignored(tmp_path: Path) -> None:
    file, folder, sock = tmp_path / "liveness", tmp_path / "uds", tmp_path / "sock"
    file.write_text("x")
    (folder / "deep").mkdir(parents=True)
    (folder / "deep/x").write_text("x")
    with socket.socket(socket.AF_UNIX) as s:
        s.bind(str(sock))
    kept = tmp_path / "kept"
    kept.write_text("x")
    stale = (file, folder, sock, tmp_path / "none", tmp_path / "none/deeper")
    remove_stale_files(stale)
    remove_stale_files(stale)
    assert list(tmp_path.iterdir()) == [kept]


def test_links_are_removed_but_not_followed(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "x").write_text("x")
    folder = tmp_path / "probe"
    folder.mkdir()
    (folder / "link").symlink_to(outside)
    link, broken = tmp_path / "uds", tmp_path / "broken"
    link.symlink_to(outside)
    broken.symlink_to(tmp_path / "none")
    remove_stale_files((link, folder, broken))
    assert (outside / "x").read_text() == "x"
    assert list(tmp_path.iterdir()) == [outside]


def test_a_file_that_cannot_be_removed_raises(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    with pytest.raises(OSError, match="Not a directory") as e:
        remove_stale_files((file / "below",))
    assert e.value.filename is not None


def test_missing_shared_memory_is_ignored(tmp_path: Path) -> None:
    assert (
        remove_instance_memory(tmp_path, [SharedMemorySegment(f"/dev/shm/yrnode-test-{os.getpid()}-none", 1, 1)])
        == []
    )
