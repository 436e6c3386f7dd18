"""The owners of a component's directories, and who can connect to its sockets."""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from yrnode.model.lifecycle import Tier
from yrnode.model.spec import Account, ComponentSpec
from yrnode.process.directories import allow_connecting, give_tree, prepare_directories
from yrnode.programs.etcd import etcd_data_dir

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="changes owners")
USER, OTHER = 65534, 65533
ACCOUNT = Account("x", USER, USER, (USER,))


@pytest.fixture
def place() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="yrd-", dir="/tmp") as where:
        path = Path(where)
        path.chmod(0o711)
        yield path


def owners(top: Path) -> dict[str, int]:
    return {path.name: path.lstat().st_uid for path in (top, *top.rglob("*"))}


def test_a_tree_changes_its_owner_and_back_without_following_links(place: Path) -> None:
    foreign = place / "foreign"
    foreign.mkdir()
    (foreign / "secret").write_text("root's")
    top = place / "top"
    (top / "member/wal").mkdir(parents=True)
    (top / "member/wal/0.wal").write_text("data")
    (top / "link").symlink_to(foreign)
    (top / "file").symlink_to(foreign / "secret")
    os.link(foreign / "secret", top / "second-name")
    give_tree(top, USER, USER)
    given = dict.fromkeys(("top", "member", "wal", "0.wal"), USER)
    assert owners(top) == {**given, "link": 0, "file": 0, "second-name": 0}
    assert set(owners(foreign).values()) == {0}
    give_tree(top, 0, 0)
    assert set(owners(top).values()) == {0}


def prepare_relay(place: Path, account: Account | None) -> None:
    spec = ComponentSpec("relay", "relay", Tier.RELAY, ("relay",), {}, place / "relay", place / "log/relay.log")
    prepare_directories(replace(spec, account=account, access_log_dir=place / "log/requests"))


def test_the_access_log_follows_the_relays_user_but_other_files_there_do_not(place: Path) -> None:
    log = place / "log/requests"
    prepare_relay(place, None)
    for name in ("access.jsonl", "access.jsonl.3", "notes"):
        (log / name).touch()
    (log / "access.jsonl.1").symlink_to(log / "notes")
    prepare_relay(place, ACCOUNT)
    assert {name for name, uid in owners(log).items() if uid == USER} == {
        "requests",
        "access.jsonl",
        "access.jsonl.3",
    }
    prepare_relay(place, None)
    assert set(owners(log).values()) == {0}


@pytest.mark.parametrize("account", [ACCOUNT, None])
@pytest.mark.parametrize("names", [(), ("access.jsonl",), ("link", ".yrnode", "access.jsonl")])
def test_a_foreign_directory_in_place_of_the_access_log_keeps_its_owner(place, account, names) -> None:
    (place / "log").mkdir()
    foreign = place / ("elsewhere" if "link" in names else "log/requests")
    foreign.mkdir()
    if "link" in names:
        (place / "log/requests").symlink_to(foreign)
    for name in names:
        (foreign / name).touch()
    give_tree(foreign, OTHER, OTHER)
    prepare_relay(place, account)
    assert owners(foreign) == dict.fromkeys((foreign.name, *names), OTHER)


@pytest.mark.parametrize("shared", [False, True])
def test_etcds_user_owns_its_data_but_no_directory_with_other_files(place: Path, shared: bool) -> None:
    data, own, foreign = place / "disk", place / "etcd", place / "foreign"
    (data / "member/snap").mkdir(parents=True)
    foreign.mkdir()
    (foreign / "passwd").write_text("root's")
    # The previous owner of the directory could have made it.
    (data / "member/link").symlink_to(foreign)
    if shared:
        (data / "models").mkdir()
    spec = ComponentSpec("etcd", "etcd", Tier.ETCD, ("etcd",), {}, own, place / "log", data_dir=data)
    for uid, account in ((USER, ACCOUNT), (0, None)):
        prepare_directories(replace(spec, account=account))
        given = 0 if shared else uid
        assert {name: owners(data)[name] for name in ("disk", "member", "snap")} == dict.fromkeys(
            ("disk", "member", "snap"), given
        )
        assert set(owners(foreign).values()) == {0}
        assert owners(own) == {"etcd": uid}
    assert bool(etcd_data_dir.find_shared_use(replace(spec, account=ACCOUNT))) is shared
    assert etcd_data_dir.find_shared_use(replace(spec, account=ACCOUNT, working_dir=data)) == "", (
        "it is yrnode's own directory"
    )


def test_a_link_in_etcds_data_does_not_change_owners_elsewhere(place: Path) -> None:
    data, foreign = place / "etcd", place / "foreign"
    for path in (data, foreign):
        path.mkdir()
    (foreign / "passwd").write_text("root's")
    (data / "member").symlink_to(foreign)
    spec = ComponentSpec("etcd", "etcd", Tier.ETCD, ("etcd",), {}, data, place / "log", data_dir=data)
    for account in (ACCOUNT, None, ACCOUNT):
        prepare_directories(replace(spec, account=account))
        assert owners(foreign) == {"foreign": 0, "passwd": 0}


def can_write(path: Path, uid: int) -> bool:
    """connect() needs this right."""
    return subprocess.run(["test", "-w", path], user=uid, group=uid, extra_groups=[], check=False).returncode == 0


def test_named_users_can_connect_whatever_the_umask(place: Path) -> None:
    """The worker creates its sockets with umask 077, and changes the mode of the socket, but not of its directory."""
    top = place / "sockets"
    top.mkdir()
    allow_connecting(top, [USER])
    before = os.umask(0o077)
    try:
        (top / "service").mkdir(0o750)
        path = top / "service/client.sock"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            path.chmod(0o660)
    finally:
        os.umask(before)
    assert can_write(path, USER)
    assert not can_write(path, OTHER)
    assert not can_write(top, USER), "it could replace a socket"


def test_a_private_key_becomes_readable_for_one_user_and_a_shared_one_stays(place: Path) -> None:
    key, shared = place / "node.key", place / "shared.key"
    for path, mode in ((key, 0o600), (shared, 0o640)):
        path.write_text("secret")
        path.chmod(mode)
    spec = ComponentSpec("etcd", "etcd", Tier.ETCD, ("etcd",), {}, place / "etcd", place / "log")
    spec.working_dir.mkdir()
    for path in (key, shared):
        prepare_directories(replace(spec, account=ACCOUNT, private_key=path))
    readers = {(path.name, uid): can_read(path, uid) for path in (key, shared) for uid in (USER, OTHER)}
    assert [who for who, can in readers.items() if can] == [("node.key", USER)]
    assert key.stat().st_uid == 0


def can_read(path: Path, uid: int) -> bool:
    return subprocess.run(["test", "-r", path], user=uid, group=uid, extra_groups=[], check=False).returncode == 0
