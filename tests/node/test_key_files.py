"""The copies of the named keys on a node's disks."""

import json
import shutil

import pytest

from yrnode.model.named_key import NamedKey, NamedKeys, mark_revoked
from yrnode.node import key_files
from yrnode.node.key_files import COPY_FILE, NAMED_KEYS_FILE, KeyFiles
from yrnode.process import json_file

BEFORE = NamedKeys({"kept": NamedKey("kept"), "leaked": NamedKey("leaked")})
AFTER = BEFORE.merge(mark_revoked(BEFORE.find("leaked"), "root", 1.0))
FILE, COPY, IN_RUN_DIR = f"state/{NAMED_KEYS_FILE}", f"state/{COPY_FILE}", f"run/{COPY_FILE}"


@pytest.fixture
def open_files(tmp_path):
    (tmp_path / "run").mkdir()
    return lambda: KeyFiles(tmp_path / "state", tmp_path / "run")


def block_writes(path):
    path.with_name(f".{path.name}.new").mkdir()


@pytest.mark.parametrize("content", [b"", bytes(50), b"{}", b'{"by_hash": {"a": 1}}', b'{"by_hash": {"a'])
@pytest.mark.parametrize("names", [(FILE, IN_RUN_DIR), (COPY, IN_RUN_DIR), (FILE, COPY)])
def test_any_good_copy_repairs_the_others(tmp_path, open_files, names, content):
    open_files().write(AFTER)
    for name in names:
        (tmp_path / name).write_bytes(content)
    files = open_files()
    assert (files.load(), files.saved) == (AFTER, None)
    damaged = [tmp_path / name for name in names if name != IN_RUN_DIR]
    assert list(files.damaged) == damaged
    files.write(AFTER)
    assert (files.damaged, files.have_changed()) == ({}, False)
    assert len({path.read_bytes() for path in files.paths}) == 1
    assert {path.with_name(f"{path.name}.unreadable-1").read_bytes() for path in damaged} == {content}


def test_damage_without_a_good_copy_is_found_by_each_daemon(tmp_path, open_files):
    files = open_files()
    files.write(AFTER)
    for path in files.paths:
        path.write_bytes(b"")
    assert files.have_changed()
    for daemon in (files, open_files()):
        assert daemon.load() is None
        assert list(daemon.damaged.values()) == ["the file is empty"] * 2


@pytest.mark.parametrize("name", [FILE, COPY])
def test_a_revocation_that_is_not_saved_twice_fails_but_outlives_the_daemon(tmp_path, open_files, name):
    files = open_files()
    files.write(BEFORE)
    block_writes(tmp_path / name)
    with pytest.raises(IsADirectoryError):
        files.write(AFTER)
    assert files.saved is None
    files = open_files()
    assert (files.load(), files.saved) == (AFTER, None)


def test_an_outdated_copy_in_run_dir_is_removed(tmp_path, open_files):
    open_files().write(BEFORE)
    block_writes(tmp_path / IN_RUN_DIR)
    open_files().write(AFTER)
    assert not (tmp_path / IN_RUN_DIR).exists()


def test_an_emptied_state_dir_inherits_no_key(tmp_path, open_files):
    open_files().write(AFTER)
    shutil.rmtree(tmp_path / "state")
    assert open_files().load() is None


def test_old_revocations_fill_no_file_and_outlast_an_absent_node(tmp_path, open_files, monkeypatch):
    monkeypatch.setattr(key_files, "MAX_DESCRIBED_REVOCATIONS", 2)
    monkeypatch.setattr(json_file, "MAX_FILE_BYTES", 100)
    of_absent_node = {f"hash-{i}": NamedKey(f"k{i}") for i in range(50)}
    keys = NamedKeys(of_absent_node)
    for i in range(1, 50):
        keys = keys.merge(mark_revoked(keys.find(f"k{i}"), "root", float(i)))
        open_files().write(keys)
        keys = open_files().load()
    assert sorted(json.loads((tmp_path / FILE).read_text())["by_hash"]) == ["hash-0", "hash-48", "hash-49"]
    assert list(keys.merge(of_absent_node).valid) == ["hash-0"]
    assert list(NamedKeys(of_absent_node).merge(keys.by_hash).valid) == ["hash-0"]
    assert keys.find("") == {}
