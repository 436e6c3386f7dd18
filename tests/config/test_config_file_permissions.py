"""Files that other users can write are rejected or reported, and so are secrets that every user can read."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_file import REMOVED, ClusterFile, node_file
from tests.support.commands import call_yrnode
from yrnode.cli import daemon
from yrnode.config import file_permissions
from yrnode.config.load import load_cluster
from yrnode.model.errors import UsageError
from yrnode.node.revisions.startup import find_local_config
from yrnode.process.cleanup import orphans
from yrnode.programs import secret_files

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="acts as root and as another user")
NOBODY = 65534


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that other users can reach. pytest's own directories are not."""
    where = Path(tempfile.mkdtemp(prefix="yrt-", dir="/tmp"))
    where.chmod(0o755)
    script = where / "env.sh"
    script.write_text(f"touch {where}/executed\n")
    (where / "cluster.yaml").write_text(str(node_file(env_from=["./env.sh"])))
    try:
        yield where
    finally:
        shutil.rmtree(where)


def check(directory: Path) -> tuple[int, str]:
    done = call_yrnode("render", "--config", directory / "cluster.yaml")
    return done.returncode, done.stderr


@pytest.mark.parametrize("name", ["cluster.yaml", "env.sh"])
def test_a_file_that_every_user_can_write_is_not_executed(directory: Path, name: str) -> None:
    assert check(directory) == (0, "")
    (directory / "executed").unlink()
    (directory / name).chmod(0o666)
    line = f"every user can write {directory}/{name}, and root acts on it; run: chmod o-w {directory}/{name}\n"
    assert check(directory) == (2, line)
    assert not (directory / "executed").exists()
    # Commands that only read still work.
    assert load_cluster(directory / "cluster.yaml").env_from == (directory / "env.sh",)


def evaluate_start(directory: Path) -> tuple[list[str], list[str]]:
    """Return the reasons why `yrnode run` does not start, and its warnings."""
    file = str(directory / "cluster.yaml")
    try:
        return [], daemon._check_start(find_local_config(file, None))[1]
    except UsageError as e:
        return list(e.lines), []


@pytest.mark.parametrize("name", ["cluster.yaml", "env.sh", "etcd"])
def test_a_world_writable_file_prevents_only_a_first_start(
    directory: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    shutil.copy("/bin/true", directory / "etcd")
    (directory / "cluster.yaml").write_text(str(node_file(env_from=["./env.sh"]).changed({"bin.etcd": "./etcd"})))
    expected = f"every user can write {directory}/{name}"
    assert not any(expected in line for lines in evaluate_start(directory) for line in lines)
    (directory / name).chmod(0o777)
    refused, _ = evaluate_start(directory)
    assert [line for line in refused if expected in line] == refused != []
    monkeypatch.setattr(orphans, "find_own_processes", lambda *_: [os.getpid()])
    refused, warnings = evaluate_start(directory)
    assert refused == []
    assert any(expected in line for line in warnings)


def test_other_writers_are_one_warning(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Drivers and checkouts of another user, directories with mode 0777, and files of a group."""
    file, script = directory / "cluster.yaml", directory / "env.sh"
    monkeypatch.setattr(
        file_permissions, "_members", {0: {"root"}, 7: {"root", "nobody"}, 8: {"nobody", "ann"}}.__getitem__
    )
    script.chmod(0o775)
    os.chown(script, NOBODY, 7)
    assert file_permissions.find_writers(script) == [f"{script} belongs to user nobody"], (
        "the group has no other member"
    )
    os.chown(script, NOBODY, 8)
    directory.chmod(0o777)
    assert check(directory) == (0, "")
    (finding,) = secret_files.check_secret_files(str(file), load_cluster(file))
    for line in (
        f"every user can write {directory}",
        f"group 8 can write {script}",
        f"{script} belongs to user nobody",
    ):
        assert finding.message.count(line) == 1


def test_links_are_followed_and_sticky_directories_are_safe(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writable = directory / "open"
    writable.mkdir()
    writable.chmod(0o777)
    (writable / "program").write_text("")
    (directory / "link").symlink_to("open/program")
    assert file_permissions.find_writers(directory / "link") == [f"every user can write {writable}"]
    writable.chmod(0o1777)
    (directory / "round").symlink_to("round")
    assert (
        file_permissions.find_writers(directory / "link") == file_permissions.find_writers(directory / "round") == []
    )
    (writable / "program").chmod(0o666)
    assert len(file_permissions.find_world_writable_files(directory / "link", directory / "round", writable)) == 1
    monkeypatch.setattr(file_permissions.os, "geteuid", lambda: 1000)
    assert (
        file_permissions.find_writers(directory / "link")
        == file_permissions.find_world_writable_files(directory / "link")
        == []
    )


def test_secrets_that_every_user_can_read_are_named(directory: Path) -> None:
    file = directory / "cluster.yaml"
    assert secret_files.check_secret_files(str(file), load_cluster(file)) == []
    (directory / "key").write_text("p")
    (directory / "env.sh").write_text("export HF_TOKEN=abcdefgh\n")
    tls = {"ca": "./ca", "cert": "./cert", "key": "./key"}
    changes = {"etcd.nodes": REMOVED, "etcd.tls": tls, "env.VLLM_API_KEY": "s3cret-key"}
    file.write_text(str(ClusterFile.parse(file.read_text()).changed(changes)))
    found = secret_files.check_secret_files(str(file), load_cluster(file))
    names = [Path(f.advice.rpartition(" ")[2]).name for f in found]
    assert names == ["cluster.yaml", "env.sh", "key"]
    assert ["a secret in env.VLLM_API_KEY" in found[0].line, "a secret in line 1" in found[1].line] == [True, True]
    assert "s3cret" not in str(found)
    directory.chmod(0o700)
    assert secret_files.check_secret_files(str(file), load_cluster(file)) == []
