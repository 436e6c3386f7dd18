"""A whole node in a container, with `yrnode run --init` as PID 1."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_file import ClusterFile, node_file
from tests.support.node import BIN, RunningNode
from tests.support.waiting import scale
from yrnode.node.container.contract import BLOCKED_SIGNALS
from yrnode.process import process_table
from yrnode.process.process_table import ProcessInfo

pytestmark = pytest.mark.long
_WATCHDOG_S = 5


class Container(RunningNode):
    """`more`: further arguments of `yrnode run --init`. Skips the test if namespaces cannot be created."""

    more: tuple[str, ...] = ()

    def start(self, env: dict[str, str] | None = None, prefix: object = ()) -> None:
        if os.geteuid() != 0 or shutil.which("unshare") is None:
            pytest.skip("a PID namespace needs root and unshare")
        words = (str(BIN / "yrnode"), "run", "--init", *self.more, *self._which)
        with open(self.output, "ab") as out:
            self.process = subprocess.Popen(
                ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--", *words],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env={**os.environ, **(env or {})},
                start_new_session=True,
            )

    @property
    def init(self) -> int:
        """The host's pid of PID 1."""
        assert self.process is not None
        task = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        return int(self.wait("PID 1", lambda: task.read_text().split(), 30)[0])

    def children(self) -> dict[int, process_table.ProcessInfo]:
        """The children of PID 1, by their pids inside the container."""
        init = self.init
        found = (p for p in process_table.list_processes() if p.ppid == init)
        return {inside(p.pid): p for p in found}

    def daemon(self) -> int:
        """The pid of the daemon inside the container, or 0 if no daemon holds the lock."""
        text = (self.home / "yrnode.lock").read_text().strip() if (self.home / "yrnode.lock").exists() else ""
        pid = int(text or 0)
        proc = self.children().get(pid)
        return pid if proc is not None and proc.state not in "ZX" else 0

    def host_pid(self, pid: int) -> int:
        """The host's pid of a process inside."""
        space = os.readlink(f"/proc/{self.init}/ns/pid")
        for proc in process_table.list_processes():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{proc.pid}/ns/pid") == space and inside(proc.pid) == pid:
                    return proc.pid
        raise AssertionError(f"no process {pid} inside")

    def send_daemon(self, number: int) -> None:
        os.kill(self.children()[self.daemon()].pid, number)

    def wait_new_daemon(self, old: int, seconds: float) -> float:
        """Seconds until another daemon's API answers."""
        began = time.monotonic()
        self.wait("another daemon", lambda: self.daemon() not in (0, old) and self.get("/livez")[0] == 200, seconds)
        return time.monotonic() - began

    def enter(self, *words: str) -> str:
        argv = ["nsenter", f"--target={self.init}", "--pid", "--mount", "--", *words]
        return subprocess.run(argv, capture_output=True, text=True, timeout=scale(30), check=True).stdout

    def text(self) -> str:
        """The output of the init process and its daemons."""
        return self.output.read_text(errors="replace")

    def stop(self, seconds: float = 60.0) -> int:
        """SIGTERM to PID 1, and the exit code."""
        os.kill(self.init, signal.SIGTERM)
        return self.wait_end(seconds)

    def wait_end(self, seconds: float = 60.0) -> int:
        assert self.process is not None
        return self.process.wait(scale(seconds))


def inside(pid: int) -> int:
    """The pid that a process has in its own namespace, 0 where it is gone."""
    try:
        text = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0
    return int(next(line for line in text.splitlines() if line.startswith("NSpid:")).split()[-1])


@pytest.fixture(scope="module")
def started() -> Iterator[Container]:
    node = Container(node_file(ranks=1, cache=True))
    node.more = ("--watchdog", f"{_WATCHDOG_S}s")
    try:
        node.start()
        yield node
    finally:
        node.close()


@pytest.fixture
def node(started: Container) -> Container:
    """The container with a ready node, whatever the previous test did."""
    started.wait_ready()
    return started


def kept(node: Container) -> dict[str, Any]:
    """Must not change when only the daemon restarts."""
    status = node.status()
    runs = {name: (c["pid"], c["instance"]) for name, c in status["components"].items()}
    return {**runs, "generation": status["groups"]["serve"]["generation"]}


def test_pid_1_is_small(node: Container) -> None:
    assert inside_comm(node) == "yrnode"
    status = Path(f"/proc/{node.init}/status").read_text()
    threads = int(status.partition("Threads:")[2].split()[0])
    assert threads == 1
    libraries = Path(f"/proc/{node.init}/maps").read_text()
    assert [name for name in ("aiohttp", "pydantic", "psutil", "_asyncio") if name in libraries] == []


def inside_comm(node: Container) -> str:
    return node.enter("cat", "/proc/1/comm").strip()


def test_components_have_no_blocked_signals(node: Container) -> None:
    """The init process blocks the signals that it waits for. If a component inherited this, it would ignore SIGTERM.
    Go programs block some signals themselves."""
    pids = node.pids()
    assert {"etcd", "worker", "rank/serve/0"} <= set(pids)
    for name, pid in pids.items():
        status = node.enter("cat", f"/proc/{pid}/status")
        blocked = int(status.partition("SigBlk:")[2].split()[0], 16)
        ours = BLOCKED_SIGNALS if name == "rank/serve/0" else (signal.SIGTERM,)
        assert blocked & sum(1 << (number - 1) for number in ours) == 0, name


def test_a_killed_daemon_restarts_alone(node: Container) -> None:
    before, old = kept(node), node.daemon()
    node.send_daemon(signal.SIGKILL)
    took = node.wait_new_daemon(old, 60)
    node.wait("ready", lambda: node.status()["ready"], 60)
    print(f"killed: the new daemon responded after {took:.2f} s")
    assert kept(node) == before
    assert "was killed by SIGKILL; restarting it in 0.2 s" in node.text()


def test_a_hanging_daemon_restarts_alone(node: Container) -> None:
    before, old = kept(node), node.daemon()
    node.send_daemon(signal.SIGSTOP)
    took = node.wait_new_daemon(old, 60)
    node.wait("ready", lambda: node.status()["ready"], 60)
    print(f"hung: the new daemon responded after {took:.2f} s")
    assert kept(node) == before
    assert took > _WATCHDOG_S - 2
    assert "hangs for" in node.text()


def test_sigusr1_restarts_the_daemon_alone(node: Container) -> None:
    before, old = kept(node), node.daemon()
    # From inside, as an operator does it.
    node.enter("kill", "-USR1", "1")
    took = node.wait_new_daemon(old, 60)
    node.wait("ready", lambda: node.status()["ready"], 60)
    print(f"SIGUSR1: the new daemon responded after {took:.2f} s")
    assert kept(node) == before


def test_orphans_in_the_container_are_reaped(node: Container) -> None:
    node.enter("sh", "-c", "(sleep 61 & sleep 62 & setsid sleep 63 &) >/dev/null 2>&1")
    orphans = node.wait("orphans", lambda: len(found := sleepers(node)) == 3 and found, 30)
    for proc in orphans:
        os.kill(proc.pid, signal.SIGKILL)
    node.wait("no orphan", lambda: not sleepers(node), 30)
    assert [p for p in node.children().values() if p.state == "Z"] == []


def sleepers(node: Container) -> list[ProcessInfo]:
    return [p for p in node.children().values() if p.comm == "sleep"]


def test_engines_keep_running_while_the_daemon_refuses_to_start(node: Container) -> None:
    before, good = kept(node), node.config.read_text()
    pids = {pid for pid, _ in (v for v in before.values() if isinstance(v, tuple))}
    node.config.write_text(str(ClusterFile.parse(good).changed({"cluster": "other"})))
    try:
        node.send_daemon(signal.SIGKILL)
        node.wait("two refusals", lambda: node.text().count("belongs to cluster") >= 2, 60)
        assert pids <= node.children().keys()
    finally:
        node.config.write_text(good)
    node.wait("ready", lambda: node.status()["ready"], 60)
    assert kept(node) == before


def test_sigterm_stops_components_in_order_and_a_second_one_changes_nothing(node: Container) -> None:
    """The last test with this node."""
    init = node.init
    began = time.monotonic()
    os.kill(init, signal.SIGTERM)
    node.wait("stop", lambda: '"shutting-down"' in events_text(node), 30)
    os.kill(init, signal.SIGTERM)
    assert node.wait_end() == 0, node.tail()
    print(f"the ordered stop took {time.monotonic() - began:.1f} s")
    assert order_of_stops(node) == ["rank/serve/0", "worker", "coordinator", "etcd"]
    assert node.left() == []


def events_text(node: Container) -> str:
    return (node.home / "events.jsonl").read_text()


def order_of_stops(node: Container) -> list[str]:
    events = [json.loads(line) for line in events_text(node).splitlines()]
    closing = max(i for i, e in enumerate(events) if e["type"] == "shutting-down")
    assert sum(e["type"] == "shutting-down" for e in events) == 1
    return [e["target"] for e in events[closing:] if e["type"] == "stopped"]


def test_an_error_in_the_cluster_file_ends_a_new_container() -> None:
    node = Container(node_file(ranks=1, no_such_key=1))
    try:
        node.start()
        assert node.wait_end(20) == 2
        (line,) = node.tail().splitlines()
        assert "no_such_key" in line
    finally:
        node.close()


def test_a_stop_during_the_start_leaves_no_process() -> None:
    node = Container(node_file(ranks=1))
    try:
        node.start()
        node.wait("daemon", node.children, 30)
        os.kill(node.init, signal.SIGTERM)
        assert node.wait_end(30) == 0, node.tail()
        assert node.left() == []
    finally:
        node.close()


@pytest.mark.slow
def test_a_daemon_that_is_killed_during_a_stop_is_followed_by_one_that_completes_it() -> None:
    """The worker takes longer to stop while etcd is stopped, so that the daemon can be killed meanwhile."""
    node = Container(node_file(ranks=1, cache=True))
    try:
        node.start()
        node.wait_ready()
        etcd = node.host_pid(node.pids()["etcd"])
        os.kill(etcd, signal.SIGSTOP)
        os.kill(node.init, signal.SIGTERM)
        node.wait("the worker's turn", lambda: node.component("worker").get("state") == "stopping", 30)
        node.send_daemon(signal.SIGKILL)
        assert node.wait_end(60) == 0, node.tail()
        assert "was killed by SIGKILL" in node.text()
        assert node.left() == []
    finally:
        node.close()
