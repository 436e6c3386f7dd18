"""A component's user cannot use links, pipes or modes in its own directory to gain rights from yrnode."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.attacker import UID, needs_root, open_directory
from tests.support.waiting import scale
from yrnode.model.spec import Account
from yrnode.process.directories import allow_connecting, give_tree
from yrnode.process.log_rotation import rotate_log
from yrnode.process.paths import remove_tree, walk_files
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.etcd import etcd_data_dir

pytestmark = needs_root
ACCOUNT = Account("nobody", UID, UID, (UID,))
BIG = b"x" * 4096


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory of root that contains one of the user."""
    with open_directory() as path:
        (path / "own").mkdir()
        os.chown(path / "own", UID, UID)
        yield path


def test_other_threads_keep_their_rights(place: Path) -> None:
    secret = place / "secret"
    secret.write_text("root's")
    secret.chmod(0o640)
    started, acting = threading.Event(), threading.Event()
    read: list[str] = []

    def read_secret() -> None:
        started.set()
        acting.wait(scale(30))
        read.append(secret.read_text())

    other = threading.Thread(target=read_secret)
    other.start()
    started.wait(scale(30))
    with use_rights_of(ACCOUNT):
        acting.set()
        other.join()
        with pytest.raises(PermissionError):
            secret.read_text()
        (place / "own/file").write_text("")
    assert (place / "own/file").stat().st_uid == UID
    assert read == [secret.read_text()]


def test_logs_behind_a_link_to_a_foreign_directory_are_not_rotated(place: Path) -> None:
    logs = place / "logs"
    logs.mkdir()
    (logs / "auth.log").write_bytes(BIG)
    (place / "own/logs").symlink_to(logs)
    with use_rights_of(ACCOUNT):
        assert rotate_log(place / "own/logs/auth.log", 1024) is None
    assert (logs / "auth.log").read_bytes() == BIG


def test_rotated_files_do_not_inherit_a_setuid_bit(place: Path) -> None:
    own = place / "own"
    (own / "x.log").write_bytes(BIG)
    os.chown(own / "x.log", UID, UID)
    (own / "x.log").chmod(0o4777)
    # With this ACL the umask does not apply. The directory makes the copy fail.
    allow_connecting(own, [UID])
    (own / ".x.log.new").mkdir()
    with use_rights_of(ACCOUNT), pytest.raises(IsADirectoryError):
        rotate_log(own / "x.log", 1024)
    (own / ".x.log.new").rmdir()
    for account in (ACCOUNT, None):
        (own / "x.log").write_bytes(BIG)
        with use_rights_of(account):
            assert rotate_log(own / "x.log", 1024) is not None
    parts = [p for p in own.iterdir() if p.name != "x.log"]
    assert len(parts) == 2
    assert [oct(p.stat().st_mode) for p in parts if p.stat().st_mode & 0o6002] == []


@pytest.mark.parametrize("name", ["yrnode.json", "member/snap/db", "member/wal/0.wal"])
def test_a_pipe_in_etcds_data_does_not_block_yrnode(place: Path, name: str) -> None:
    data = place / "own"
    for directory in ("member/snap", "member/wal"):
        (data / directory).mkdir(parents=True)
    os.mkfifo(data / name)

    def use() -> None:
        etcd_data_dir.find_other_owner(data, "c", "n0")
        etcd_data_dir.find_lock_holder(data)
        etcd_data_dir.write_owner(data, "c", "n0")

    using = threading.Thread(target=use, daemon=True)
    using.start()
    using.join(scale(30))
    assert not using.is_alive()


def test_deeply_nested_directories_are_walked_and_removed(place: Path) -> None:
    top = place / "own/deep"
    top.mkdir()
    at = os.open(top, os.O_RDONLY)
    for _ in range(1500):
        os.mkdir("d", dir_fd=at)
        below = os.open("d", os.O_RDONLY, dir_fd=at)
        os.close(at)
        at = below
    os.close(at)
    (top / "file").write_text("")
    assert list(walk_files(top)) == [str(top / "file")]
    give_tree(top, 0, 0)
    give_tree(top, UID, UID)
    remove_tree(top)
    assert not top.exists()
