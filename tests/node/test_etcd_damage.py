"""etcd has no space left, has lost a key, or cannot use its data: no other component is affected."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.background_thread import run_in_thread
from tests.support.cluster_file import ClusterFile, node_file
from tests.support.etcd import ETCD_35, ETCDCTL, cut_to_first_start, encoded, post
from tests.support.keys import etcd_url, record_key, stored
from tests.support.node import RunningNode, yrnode
from tests.support.releases import use_datasystem
from tests.support.revisions import wait_for_target
from tests.support.waiting import repeat_for, scale, wait_until

pytestmark = pytest.mark.long

QUOTA = 16 * 1024**2
UNTOUCHED = ("worker", "rank/serve/0")
# a machine that is busy with other tests responds late
PATIENT = {"worker.kv": {"failures": 30}, "rank.health": {"failures": 30}, "rank.canary": {"failures": 9}}


def create_file(etcd_args: dict[str, int], *, cache: bool = False) -> ClusterFile:
    return node_file(ranks=1, cache=cache, checks=PATIENT).changed({"etcd.args": etcd_args, "bin.etcd": ETCD_35})


@pytest.fixture(scope="module")
def shared_node() -> Iterator[RunningNode]:
    with yrnode(create_file({"quota-backend-bytes": QUOTA}, cache=True).changed(use_datasystem())) as node:
        yield node


@pytest.fixture
def node(shared_node: RunningNode) -> RunningNode:
    shared_node.wait_ready()
    shared_node.wait_for_etcd()
    return shared_node


def fill(node: RunningNode) -> str:
    """Write until etcd rejects it. Return the error."""
    for _ in range(100):
        try:
            post(etcd_url(node), "kv/put", {"key": encoded("/fill"), "value": encoded(os.urandom(500_000))})
        except OSError as e:
            return str(e)
    raise AssertionError("etcd has accepted all writes")


def get_rejection(node: RunningNode) -> dict[str, Any] | None:
    return node.status().get("etcd", {}).get("write_rejection")


def list_events(node: RunningNode, target: str, what: str) -> list[dict[str, Any]]:
    return [e for e in node.events() if (e["target"], e["type"]) == (target, what)]


def is_unchanged(node: RunningNode, before: dict[str, int], names: tuple[str, ...] = UNTOUCHED) -> bool:
    now = node.status()["components"]
    return all((now[n]["pid"], now[n]["state"]) == (before[n], "ready") for n in names)


def test_restarts_wait_for_a_full_database_until_the_advice_is_followed(node: RunningNode) -> None:
    before, seen = node.pids(), node.events()[-1]["seq"]
    starts = node.component("etcd")["generation"]
    assert get_rejection(node) is None
    assert "database space exceeded" in fill(node)
    found = node.wait("the rejection", lambda: get_rejection(node), 20)
    assert re.fullmatch(r"alarm NOSPACE on member [0-9a-f]+", found["detail"])
    assert [line.split()[2] for line in found["advice"]] == ["compact", "defrag", "alarm"]
    # the check fails before, while a little space is left
    node.wait("the check", lambda: "NOSPACE" in node.component("etcd")["checks"]["alarms"]["detail"], 20)
    assert node.component("etcd")["checks"]["alarms"]["failing"]
    shown = node.cli("status").stdout
    assert all(line in shown for line in found["advice"])
    assert node.status()["ready"]
    assert is_unchanged(node, before, ("etcd", *UNTOUCHED))

    # the group of a killed rank stops at once, but its next generation has to wait for etcd
    os.kill(before["rank/serve/0"], signal.SIGKILL)
    node.wait("the rank ended", lambda: node.component("rank/serve/0")["state"] == "stopped", 20)
    assert node.status()["groups"]["serve"]["generation"] == 1
    assert is_unchanged(node, before, ("etcd", "worker"))

    # a killed worker could not register, so it waits, which does not count as a failure
    os.kill(before["worker"], signal.SIGKILL)
    waits = node.wait("the worker waits", lambda: node.component("worker")["waiting_for"], 30)
    assert len(waits) == 1
    assert "etcd" in waits[0]
    assert node.component("worker")["generation"] == 1

    since = get_rejection(node)
    for line in found["advice"]:
        assert node.status()["groups"]["serve"]["generation"] == 1
        words = [str(ETCDCTL), *line.split()[1:]]
        subprocess.run(words, env={"PATH": os.defpath}, check=True, capture_output=True, timeout=scale(20))
    node.wait("writes again", lambda: node.status()["etcd"]["write_rejection"] is None, 20)
    node.wait_ready()
    assert node.status()["groups"]["serve"]["generation"] == 2
    assert since is not None
    assert since["since"] == found["since"]
    node.wait("the check", lambda: node.component("etcd")["checks"]["alarms"]["status"] == "ok")
    assert (node.pids()["etcd"], node.component("etcd")["generation"]) == (before["etcd"], starts)
    assert node.status()["groups"]["cache"]["generation"] == 1
    assert (
        len(list_events(node, "etcd", "etcd-writes-rejected"))
        == len(list_events(node, "etcd", "etcd-writes-accepted"))
        == 1
    )
    assert [e for e in node.find_events("etcd-unavailable") if e["seq"] > seen] == []


def test_a_missing_database_ends_the_restarts_and_leaves_the_data_unchanged() -> None:
    with yrnode(create_file({"snapshot-count": 10}), ready=True) as node:
        before, data = node.pids(), node.dir / "state/etcd"
        for i in range(100):
            post(etcd_url(node), "kv/put", {"key": encoded(f"/k/{i}"), "value": encoded("x")})
        # Otherwise a write of the daemon could cause another snapshot.
        os.kill(before["etcd"], signal.SIGSTOP)
        wait_until(lambda: psutil.Process(before["etcd"]).status() == psutil.STATUS_STOPPED)
        (data / "member/snap/db").unlink()
        left = {p.relative_to(data): p.read_bytes() for p in data.rglob("*.snap")}
        assert left
        os.kill(before["etcd"], signal.SIGKILL)
        node.wait("etcd failed", lambda: node.component("etcd")["state"] == "failed", 120)

        reason = node.component("etcd")["reason"]
        assert all(part in reason for part in ("snapshot", str(data), "yrnode restart etcd"))
        last = node.component("etcd")["last_failure"]
        assert last["reason"] == "data-corrupted"
        starts = len(list_events(node, "etcd", "starting"))
        assert starts == 1 + 3
        assert not node.status()["ready"]
        kept = {p.relative_to(data): p.read_bytes() for p in data.rglob("*.snap")}
        assert kept == left
        assert [p.name for p in data.parent.iterdir() if p.is_dir() and p.name.startswith("etcd")] == ["etcd"]
        # no endless restarts
        for _ in repeat_for(3):
            assert node.component("etcd")["state"] == "failed"
            assert is_unchanged(node, before, ("rank/serve/0",))
        assert len(list_events(node, "etcd", "starting")) == starts


def test_etcd_starts_again_after_a_kill_during_its_first_start() -> None:
    with yrnode(create_file({"snapshot-count": 1000})) as node:
        node.wait("etcd", lambda: node.component("etcd").get("state") == "ready")
        assert node.stop() == 0
        cut_to_first_start(node.home / "etcd")
        node.start()
        node.wait_ready()
        (event,) = node.find_events("etcd-data-set-aside")
        assert event["message"] == "interrupted during its first start; no data is lost"
        assert (node.home / "etcd/member.aside-1/wal").is_dir()


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Wait for the lock as a second etcd does, and hold it."""
    taken = open(path, "rb")  # noqa: SIM115  the thread closes it

    def hold(over: threading.Event) -> None:
        with taken:
            fcntl.flock(taken, fcntl.LOCK_EX)
            over.wait(scale(120))

    with run_in_thread(hold):
        yield


@contextlib.contextmanager
def read_only(path: Path) -> Iterator[None]:
    """As the kernel mounts a file system after a disk error."""
    for words in (["--bind", str(path), str(path)], ["-o", "remount,bind,ro", str(path)]):
        subprocess.run(["mount", *words], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", str(path)], check=True)


ROOT_MOUNTS = os.geteuid() == 0 and shutil.which("mount") is not None


def kill_etcd(node: RunningNode, state: str) -> str:
    """Kill etcd, and return the reason when it has this state. It must not start in between."""
    starts = len(list_events(node, "etcd", "starting"))
    os.kill(node.pids()["etcd"], signal.SIGKILL)
    node.wait(f"etcd {state}", lambda: (c := node.component("etcd"))["state"] == state and c["reason"], 60)
    # what the clean-up finds follows within a second
    reason = node.wait("the reason", lambda: (r := node.component("etcd")["reason"]) and "SIGKILL" not in r and r, 20)
    assert len(list_events(node, "etcd", "starting")) == starts
    assert str(node.dir / "state/etcd") in reason
    assert "damaged" not in reason
    return reason


def test_locked_or_read_only_data_is_named_but_not_called_damaged(node: RunningNode) -> None:
    before, data = node.pids(), node.dir / "state/etcd"
    # found before a start, which waits for their end
    cases = [(locked(data / "member/snap/db"), "locked by another etcd")]
    if ROOT_MOUNTS:
        cases.append((read_only(data / "member/snap"), "read-only file system"))
    for case, words in cases:
        with case:
            assert words in kill_etcd(node, "cleaning")
            assert is_unchanged(node, before)
            assert node.cli("check").returncode == 0, "a running node holds its own data"
        node.wait_ready()
        assert is_unchanged(node, before)
    if ROOT_MOUNTS:
        # a directory that is not writable delays the start, as a full disk does
        with read_only(data):
            assert "Read-only file system" in kill_etcd(node, "cleaning")
            assert is_unchanged(node, before)
        node.wait_ready()
        assert is_unchanged(node, before)
    assert node.status()["groups"]["cache"]["generation"] == 1


@pytest.mark.skipif(not ROOT_MOUNTS, reason="mounts a directory read-only")
def test_read_only_data_is_rejected_before_the_start() -> None:
    with yrnode(create_file({"snapshot-count": 1000}), start=False) as node:
        member = node.dir / "state/etcd/member"
        (member / "snap").mkdir(parents=True)
        (member.parent / "yrnode.json").write_text(f'{{"cluster": "t{os.getpid()}", "node": "n0"}}')
        with read_only(member / "snap"):
            done = node.cli("run")
        assert done.returncode == 2
        (line,) = done.stderr.strip().splitlines()
        assert line.startswith("etcd.data_dir: ")
        assert "read-only" in line


@pytest.mark.parametrize("lost", ["record", "phase"])
def test_a_deleted_key_is_written_again_and_nothing_restarts(node: RunningNode, lost: str) -> None:
    # The last writes of the record and the phase follow the readiness.
    wait_for_target(node, "serve", good=1, progress="ready")
    before, record = node.pids(), stored(node, "serve")
    key = record_key(node, "serve")
    if lost == "phase":
        key = key.removesuffix("record") + "phases/n0"
    post(etcd_url(node), "kv/deleterange", {"key": encoded(key)})

    def exists() -> bool:
        return bool(post(etcd_url(node), "kv/range", {"key": encoded(key)}).get("kvs"))

    node.wait("the key again", exists, 20)
    assert stored(node, "serve") == record
    assert node.pids() == before
    assert node.status()["groups"]["serve"]["phases"] == {"n0": "ready"}
