"""`yrnode clean` on a real node removes leftovers of dead components, and nothing else."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.process.process_lab import marks_of
from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import read_file
from tests.support.waiting import scale, wait_until
from yrnode.process import process_table
from yrnode.telemetry.event_file import EVENTS_FILE, read_events

pytestmark = pytest.mark.long


def cli(node: RunningNode, *words: str) -> tuple[int, str, str]:
    done = node.cli("clean", *words, timeout=60)
    return done.returncode, done.stdout, done.stderr


def clean(node: RunningNode, *words: str) -> tuple[int, dict[str, Any]]:
    code, out, err = cli(node, "-o", "json", *words)
    assert out, err
    return code, json.loads(out)


def items(found: dict[str, Any], kind: str, status: str = "") -> list[dict[str, Any]]:
    return [i for i in found["items"] if i["kind"] == kind and status in ("", i["status"])]


def exclude_foreign_memory(found: dict[str, Any]) -> list[dict[str, Any]]:
    """Without the shared memory of other tests on this host."""
    return [i for i in found["items"] if i["owner"] or i["kind"] != "shared memory"]


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(1, cache=True), ready=True) as found:
        yield found


def list_recorded_shm(node: RunningNode) -> list[str]:
    return [path for path, *_ in json.loads((node.dir / "run/rank-serve-0.json").read_text())["shared_memory"]]


def test_resources_of_running_components_are_kept(node: RunningNode) -> None:
    node.wait("notes", lambda: list_recorded_shm(node), 20)
    before = node.pids()
    _, found = clean(node, "--yes")
    assert found["daemon"] is True
    assert {i["owner"].split()[0] for i in items(found, "processes")} == set(before)
    assert {i["status"] for i in items(found, "processes") + items(found, "files")} == {"in use"}
    memory = [i for i in items(found, "shared memory") if i["owner"] == "rank/serve/0"]
    assert sorted(p for i in memory for p in i["paths"]) == sorted(list_recorded_shm(node))
    assert all(i["status"] == "in use" for i in memory)
    assert not any(i["removed"] for i in found["items"])
    assert node.pids() == before
    assert node.status()["ready"]
    assert all(Path(p).exists() for p in list_recorded_shm(node))


def test_leftovers_of_a_dead_node_are_removed_after_a_confirmation(node: RunningNode) -> None:
    """All processes are killed at once."""
    noted = list_recorded_shm(node)
    node.kill()
    for proc in [
        p for p in process_table.list_processes() if process_table.read_marks(p.pid)[1] == str(node.dir / "state")
    ]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(proc.pid, signal.SIGKILL)
    wait_until(lambda: not node.left(), 30)
    # An orphan without a record, and a process that only inherited the mark from a shell.
    cluster = json.loads((node.dir / "run/etcd.json").read_text())["mark"].partition("/")[0]
    env = {**os.environ, **marks_of(node.dir / "state", f"{cluster}/n0/rank/gone/0/0123abcd")}
    home = node.dir / "state/rank-gone-0"
    home.mkdir()
    orphan = subprocess.Popen(["sleep", "60"], env=env, cwd=home, start_new_session=True)
    shell = subprocess.Popen(["sh", "-c", "sleep 60; :"], cwd=home, start_new_session=True)
    heir = subprocess.Popen(["sh", "-c", "sleep 60 & echo $!; wait"], env={**env, "PATH": os.defpath}, cwd="/",
                            start_new_session=True, stdout=subprocess.PIPE)  # fmt: skip
    # A record that was set aside, and another program on a port.
    (node.dir / "run/worker.json.unreadable-1").write_text("{")
    etcd_port = read_file(node)["etcd"]["client_port"]
    try:
        with socket.create_server(("127.0.0.1", etcd_port)):
            code, found = clean(node, "--dry-run")
            assert (code, found["daemon"], found["dry_run"]) == (1, False, True)
            (port,) = items(found, "port")
            assert (port["status"], port["description"]) == ("not ours", f"127.0.0.1:{etcd_port} (etcd.client_port)")
            assert f"pid {os.getpid()} (" in port["owner"]
        (orphaned,) = items(found, "processes", "removable")
        assert (orphaned["owner"], orphaned["description"]) == (
            "rank/gone/0 instance 0123abcd",
            f"{orphan.pid} (sleep)",
        )
        assert orphaned["age_s"] < 60
        assert orphaned["size"] > 0
        assert str(heir.pid) in items(found, "processes", "unknown")[0]["description"]
        memory = items(found, "shared memory", "removable")
        assert sorted(p for i in memory for p in i["paths"]) == sorted(noted)
        gone = {i["owner"]: i["paths"] for i in items(found, "files", "removable")}
        assert gone.keys() == {"worker", "rank/serve/0", "yrnode"}
        assert str(node.dir / "state/worker/liveness") in gone["worker"]
        assert orphan.poll() is None
        assert all(Path(p).exists() for paths in [*gone.values(), noted] for p in paths), "a dry run removes nothing"
        code, _, err = cli(node)
        assert (code, "--yes" in err) == (2, True)
        code, found = clean(node, "--yes")
        removed = [i for i in found["items"] if i["removed"]]
        assert len(removed) == 1 + len(memory) + len(gone)
        assert orphan.wait(scale(30)) == -signal.SIGTERM
        assert not any(Path(p).exists() for paths in [*gone.values(), noted] for p in paths)
        assert code == 1, "a process that is not proven to be a leftover stays"
        event = read_events(node.dir / "state" / EVENTS_FILE, 1)[0]
        assert (event.target, event.type) == ("yrnode", "operator-clean")
        assert f"removed processes {orphan.pid} (sleep)" in event.message
        assert (heir.poll(), shell.poll()) == (None, None)
    finally:
        for child in (orphan, shell, heir):
            for proc in process_table.list_processes():
                if proc.session_id == child.pid:
                    os.kill(proc.pid, signal.SIGKILL)
            child.wait()
            if child.stdout:
                child.stdout.close()
    _, found = clean(node, "--yes")
    assert exclude_foreign_memory(found) == [] or {i["kind"] for i in exclude_foreign_memory(found)} <= {
        "logs",
        "shared memory",
    }


def test_etcd_data_of_another_cluster_is_moved_only_with_two_options(node: RunningNode) -> None:
    """Nothing runs after the previous test."""
    data = node.dir / "state/etcd"
    owner = data / "yrnode.json"
    kept = owner.read_text()
    owner.write_text('{"cluster": "other", "node": "n0"}')
    code, found = clean(node, "--yes")
    (item,) = items(found, "etcd data")
    assert (code, item["status"], item["removed"]) == (1, "not ours", False)
    assert "belongs to other/n0" in item["reason"]
    assert cli(node, "--move-etcd-data")[0] == 2
    assert data.is_dir()
    _, found = clean(node, "--move-etcd-data", "--yes")
    assert items(found, "etcd data")[0]["removed"] is True
    assert f"moved etcd data {data}" in read_events(node.dir / "state" / EVENTS_FILE, 1)[0].message
    (moved,) = data.parent.glob("etcd.moved-*")
    assert (moved / "member/snap/db").exists()
    assert not data.exists()
    moved.rename(data)
    owner.write_text(kept)


def test_a_rank_that_was_removed_from_the_file_is_a_leftover(node: RunningNode) -> None:
    """It still runs when the next daemon starts, which terminates it."""
    mark = json.loads((node.dir / "run/etcd.json").read_text())["mark"].partition("/")[0] + "/n0/rank/old/0/89abcdef"
    home = node.dir / "state/rank-old-0"
    home.mkdir()
    env = {"PATH": os.defpath, **marks_of(node.dir / "state", mark)}
    old = subprocess.Popen(["sleep", "100"], env=env, cwd=home, start_new_session=True)
    try:
        _, found = clean(node, "--dry-run")
        assert items(found, "processes", "removable")[0]["description"] == f"{old.pid} (sleep)"
        node.start()
        assert old.wait(scale(30)) == -signal.SIGTERM
        node.wait_ready()
    finally:
        old.kill()
        old.wait()


def test_leftovers_as_a_table(node: RunningNode) -> None:
    code, out, _ = cli(node, "--dry-run")
    lines = out.splitlines()
    assert lines[0].split() == ["KIND", "STATUS", "OWNER", "AGE", "SIZE", "DESCRIPTION"]
    assert any(line.startswith("processes") and "in use" in line and "etcd instance" in line for line in lines)
    assert code in (0, 1), "leftovers of other programs in /dev/shm count too"
