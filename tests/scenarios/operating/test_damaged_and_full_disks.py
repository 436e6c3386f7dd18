"""The disks of a node get full, its files are damaged, and an operator removes what a crash has left.

None of this may affect a running component, or anything that is not yrnode's.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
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
from tests.support.revisions import change_file, read_file
from tests.support.shared_stack import shared_stack
from tests.support.tmpfs import fill, mounted, tmpfs
from tests.support.waiting import scale
from yrnode.process import process_table
from yrnode.telemetry.event_file import EVENTS_FILE, read_events

WINDOWS = {
    "yrnode.programs.base.checks.mount.PINGS_PER_CHECK": 2,
    "yrnode.node.daemon.composition.FILES_PERIOD_S": 1.0,
}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS), pytest.mark.usefixtures("quick_commands")]
RECORDS = ("run/etcd.json", "run/worker.json", "run/rank-serve-0.json")
MEMORY = (
    "state/groups/serve.json",
    "state/operator-requests.json",
    "state/events.jsonl",
    "state/yrnode.lock",
    "run/leftover-memory.json",
)


@shared_stack
def node() -> Iterator[RunningNode]:
    """Each of its directories has its own file system, also etcd's, because etcd exits on a full disk."""
    file = node_file(1, cache=True).changed({"etcd.data_dir": "./data/etcd"})
    with yrnode(file, start=False) as found, contextlib.ExitStack() as stack:
        for name in ("state", "run", "log", "data"):
            (found.dir / name).mkdir()
            stack.enter_context(mounted(found.dir / name, "400m" if name == "data" else "80m"))
        found.start()
        yield found
        found.close()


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


def list_recorded_shm(node: RunningNode) -> list[str]:
    return [path for path, *_ in json.loads((node.dir / "run/rank-serve-0.json").read_text())["shared_memory"]]


def test_clean_keeps_the_resources_of_running_components(node: RunningNode) -> None:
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

    code, out, _ = cli(node, "--dry-run")
    lines = out.splitlines()
    assert lines[0].split() == ["KIND", "STATUS", "OWNER", "AGE", "SIZE", "DESCRIPTION"]
    assert any(line.startswith("processes") and "in use" in line and "etcd instance" in line for line in lines)
    assert code in (0, 1), "leftovers of other programs in /dev/shm count too"


def test_clean_removes_the_leftovers_of_a_dead_node_and_nothing_else(node: RunningNode) -> None:
    noted = node.wait("the recorded memory", lambda: list_recorded_shm(node))
    node.kill_everything()
    check_removal_after_a_confirmation(node, noted)
    check_etcd_data_of_another_cluster(node)
    start_beside_a_removed_rank(node)


def check_removal_after_a_confirmation(node: RunningNode, noted: list[str]) -> None:
    """`noted`: the shared memory of the killed rank."""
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


def check_etcd_data_of_another_cluster(node: RunningNode) -> None:
    """It is moved only with two options."""
    data = node.dir / "data/etcd"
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


def start_beside_a_removed_rank(node: RunningNode) -> None:
    """A rank that the file no longer has is a leftover, which the next daemon terminates."""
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


def reported(node: RunningNode, check: str) -> str:
    """What the check of this node has found, empty if it passes or has not run yet."""
    result = node.status()["node_checks"].get(check, {})
    return str(result["detail"]) if result.get("status") == "fail" else ""


def test_full_directories_and_a_removed_log_are_reported_without_a_restart(node: RunningNode) -> None:
    before, names = node.pids(), ("state", "run", "log")
    log = node.dir / "log/etcd.log"
    log.unlink()
    fillers = [fill(node.dir / name) for name in names]
    try:
        details = node.wait("report", lambda: (e := [reported(node, f"{n}_dir") for n in names]) and all(e) and e, 30)
        assert [e.split(": ")[0] for e in details] == [f"{n}_dir {node.dir / n} is full" for n in names]
        removed = f"{log} of etcd was removed while it is written"
        node.wait("removed log", lambda: removed in reported(node, "logs"), 30)
        assert node.pids() == before
        assert node.get("/livez")[0] == 200
    finally:
        for filler in fillers:
            filler.unlink()
    node.wait("recovery", lambda: not any(reported(node, f"{n}_dir") for n in names) and node.status()["ready"], 30)
    assert node.pids() == before
    events = {(e["type"], e["message"].split()[0]) for e in node.events() if e["target"] == "node"}
    assert events >= {(what, f"{n}_dir") for what in ("check-failed", "check-passed") for n in names}
    assert node.cli("restart", "etcd", "--yes").returncode == 0
    node.wait("a new log", lambda: log.exists() and not reported(node, "logs"))


def test_a_component_waits_for_room_for_its_record(node: RunningNode) -> None:
    filler = fill(node.dir / "run")
    try:
        os.kill(node.pids()["rank/serve/0"], signal.SIGKILL)
        reason = node.wait(
            "waits", lambda: (r := node.component("rank/serve/0")["reason"]).count("is full") and r, 30
        )
        assert f"{node.dir / 'run'} is full" in reason
        assert node.component("rank/serve/0")["state"] == "cleaning"
        # It can be stopped all the same.
        assert node.cli("stop", "serve", "--yes").returncode == 0
        node.wait("stopped", lambda: node.component("rank/serve/0")["state"] == "stopped", 20)
        assert node.cli("start", "serve", "--yes").returncode == 0
    finally:
        filler.unlink()
    node.wait_ready(60)
    assert node.left()


def test_a_daemon_that_starts_on_a_full_disk_adopts_running_components(node: RunningNode) -> None:
    before = node.pids()
    fillers = [fill(node.dir / name) for name in ("state", "run", "log")]
    node.kill()
    node.start()
    try:
        node.wait("adopted", lambda: node.status()["ready"], 30)
        assert node.pids() == before
        node.wait("report", lambda: reported(node, "run_dir"), 30)
    finally:
        for filler in fillers:
            filler.unlink()
    node.wait("recovery", lambda: not reported(node, "run_dir"), 30)


def test_a_first_start_on_a_full_disk_is_rejected() -> None:
    with yrnode(node_file(1), start=False) as node, tmpfs("65m") as folder:
        change_file(node, {"run_dir": folder})
        fill(folder)
        node.start()
        assert node.process is not None
        assert node.process.wait(scale(30)) == 2
        assert "disk full: 0 MB free" in node.tail()


def damage(path: Path, how: str) -> None:
    content = path.read_bytes() if path.is_file() else b"{}"
    if path.is_dir():
        shutil.rmtree(path)
    match how:
        case "nothing":
            path.write_bytes(b"")
        case "half":
            path.write_bytes(content[: len(content) // 2])
        case "types":
            keys = (*re.findall(rb'"(\w+)": ', content), b"stopped_components", b"names")
            path.write_text(json.dumps({key.decode(): [None] for key in keys}))
        case "noise":
            path.write_bytes(os.urandom(4096))
        case "folder":
            path.unlink(missing_ok=True)
            path.mkdir()
            (path / "x").touch()
        case "link":
            path.unlink(missing_ok=True)
            path.symlink_to(path.name)


@pytest.mark.parametrize("how", ["nothing", "types", "folder", "half", "noise", "link"])
def test_components_keep_running_when_a_daemon_starts_with_damaged_files(node: RunningNode, how: str) -> None:
    before = node.pids()
    node.kill()
    for name in (*RECORDS, *MEMORY):
        # The start fails if the lock is not a regular file. The next test covers that.
        if not (name.endswith(".lock") and how in ("folder", "link")):
            damage(node.dir / name, how)
    node.start()
    node.wait("adopted", lambda: node.status()["ready"], 60)
    assert node.pids() == before
    reports = [e["message"] for e in node.events() if e["type"] == "state-file-problem"]
    for name in RECORDS:
        assert any(name in text for text in reports), f"{name} is not reported: {reports}"
    assert (node.dir / "state/events.jsonl").is_file()
    assert "Traceback" not in node.output.read_text(errors="replace")


def test_a_lock_that_cannot_be_opened_rejects_the_start(node: RunningNode) -> None:
    node.kill()
    lock = node.dir / "state/yrnode.lock"
    lock.unlink()
    lock.mkdir()
    node.start()
    assert node.process is not None
    assert node.process.wait(scale(30)) == 2
    assert f"{lock} cannot be opened: Is a directory" in node.tail()
    lock.rmdir()
    node.start()
    node.wait_ready()
