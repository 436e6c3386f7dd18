"""An etcd data directory has an owner, and a running etcd locks it."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.support.etcd import start_etcd
from yrnode.programs.etcd.etcd_data_dir import OWNER_FILE, find_lock_holder, find_other_owner, write_owner


def used(path: Path, owner: str | None) -> Path:
    """A directory with etcd's data, and with this text in its owner file."""
    (path / "member/snap").mkdir(parents=True)
    if owner is not None:
        (path / OWNER_FILE).write_text(owner)
    return path


def test_a_new_directory_gets_this_node_as_its_owner(tmp_path: Path) -> None:
    data = tmp_path / "state/etcd"
    assert find_other_owner(data, "c", "n0") == ""
    write_owner(data, "c", "n0")
    assert json.loads((data / OWNER_FILE).read_text()) == {"cluster": "c", "node": "n0"}
    assert data.stat().st_mode & 0o777 == 0o700
    (data / "member").mkdir()
    assert find_other_owner(data, "c", "n0") == ""
    write_owner(data, "c", "n0")
    assert find_other_owner(data, "c", "n0") == ""


CURE = "move it away, or set etcd.data_dir to another directory"


@pytest.mark.parametrize(
    ("owner", "why"),
    [
        (None, "was not made by yrnode"),
        ('{"cluster": "other", "node": "n0"}', "belongs to other/n0, not to c/n0"),
        ('{"cluster": "c", "node": "n1"}', "belongs to c/n1, not to c/n0"),
        ("", "yrnode.json is unreadable"),
        ("{", "yrnode.json is unreadable"),
        ("[]", "yrnode.json is unreadable"),
        ('{"cluster": "c"}', "yrnode.json is unreadable"),
        ("\udcff", "yrnode.json is unreadable"),
    ],
)
def test_data_of_another_owner_is_rejected_and_keeps_its_owner(tmp_path: Path, owner: str | None, why: str) -> None:
    data = used(tmp_path / "etcd", None)
    if owner is not None:
        (data / OWNER_FILE).write_bytes(os.fsencode(owner))
    found = find_other_owner(data, "c", "n0")
    assert found.startswith(f"etcd data in {data}")
    assert why in found
    assert found.endswith(CURE)
    # A start does not change the owner.
    write_owner(data, "c", "n0")
    assert find_other_owner(data, "c", "n0") == found


def test_an_owner_without_data_is_replaced(tmp_path: Path) -> None:
    # Half written, or of another cluster whose data was removed.
    (tmp_path / OWNER_FILE).write_text('{"cluster": "other", "no')
    assert find_other_owner(tmp_path, "c", "n0") == ""
    write_owner(tmp_path, "c", "n0")
    (tmp_path / "member").mkdir()
    assert find_other_owner(tmp_path, "c", "n0") == ""


def test_a_directory_that_cannot_be_created_raises(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(OSError, match="file"):
        write_owner(tmp_path / "file/etcd", "c", "n0")


def test_only_a_running_etcd_holds_the_lock(tmp_path: Path) -> None:
    assert find_lock_holder(tmp_path / "none") == ""
    with start_etcd(tmp_path) as etcd:
        data = tmp_path / "data"
        assert find_lock_holder(data) == f"etcd data in {data} is locked by another etcd; stop that one first"
        assert find_other_owner(data, "c", "n0").startswith(f"etcd data in {data} was not made by yrnode")
        etcd.freeze()
        assert find_lock_holder(data) != ""
        etcd.kill()
        assert find_lock_holder(data) == ""
        # The check has released the lock.
        etcd.start()
