"""The stack of a soak test: a real node whose daemon is restarted, a light load, and gauges that must not
increase."""

from __future__ import annotations

import argparse
import json
import os
import signal
import threading
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.node import RunningNode
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.process import instance_record, json_file, process_table

GROUPS = {"serve": 2, "second": 1}
"""Ranks by group. With two groups, a restart of one must not affect the other."""
REQUEST_S = 30.0
REQUEST_EACH_S = 0.5
_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def build_file() -> ClusterFile:
    """One node with etcd, a worker and two groups of fake vLLM ranks, on free ports."""
    first = free_everywhere(1, 8)
    groups = {
        "serve": fake_group({"n0": 2}, first + 4, cache=True),
        "second": fake_group({"n0": 1}, first + 6, cache=True, devices={"n0": [2]}),
    }
    file = cluster_file(1, cache=True, first=first, groups=groups)
    # The worker must survive a drill that stops etcd for 8 s.
    return file.changed({"datasystem.node_timeout": "10s", "datasystem.node_dead_timeout": "30s"})


class Node(RunningNode):
    """`keep`: whether a killed daemon is restarted at once, as by systemd."""

    def __init__(self) -> None:
        super().__init__(build_file(), "n0")
        self.run_dir = self.dir / "n0/run"
        self.keep = True
        self.starts = 0
        self.client = DaemonClient(locate_daemon(argparse.Namespace(config=str(self.config), node="n0")))
        self._ended = threading.Event()
        self._keeper = threading.Thread(target=self._keep_it, daemon=True)

    def begin(self) -> None:
        self.start()
        self.starts = 1
        self._keeper.start()

    def again(self) -> None:
        """Start another daemon."""
        self.start()
        self.starts += 1

    def _keep_it(self) -> None:
        while not self._ended.wait(0.1):
            if self.keep and self.process is not None and self.process.poll() == -signal.SIGKILL:
                self.again()

    def end(self) -> int | None:
        """Stop the stack. Return the exit code of the daemon, None if none was running."""
        self.keep = False
        self._ended.set()
        if self._keeper.is_alive():
            self._keeper.join()
        return self.stop(90) if self.process is not None and self.process.poll() is None else None

    def records(self) -> Iterator[instance_record.InstanceRecord]:
        for path in self.run_dir.glob("*.json"):
            try:
                found = instance_record.load_record(path)
            except (json_file.UnreadableFile, OSError):
                continue
            if found is not None:
                yield found

    def marked(self) -> dict[int, str]:
        """The instance of each running process of this node, by pid."""
        found = {}
        for proc in process_table.list_processes():
            marks = process_table.read_marks(proc.pid)
            if marks.state_dir == str(self.home) and process_table.is_running(proc):
                found[proc.pid] = marks.instance
        return found

    def helpers(self) -> list[process_table.ProcessInfo]:
        """The children of the daemon that belong to no component."""
        daemon = self.process.pid if self.process is not None else 0
        return [
            p
            for p in process_table.list_processes()
            if p.ppid == daemon and process_table.read_marks(p.pid).state_dir != str(self.home)
        ]


class SharedMemory:
    """The files in /dev/shm that processes of this node have ever mapped."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._seen: set[str] = set()
        self._lock = threading.Lock()

    def look(self) -> set[str]:
        """Return and remember the files that are mapped now."""
        now: set[str] = set()
        for pid in self._node.marked():
            try:
                with open(f"/proc/{pid}/maps") as f:
                    now |= {line.split(maxsplit=5)[5].strip() for line in f if "/dev/shm/" in line}
            except OSError:
                continue
        with self._lock:
            self._seen |= now
            for one in self._node.records():
                self._seen |= {segment.path for segment in one.shared_memory}
        return now

    def left(self) -> list[str]:
        """The files that still exist, but are no longer mapped."""
        mapped = self.look()
        return sorted(name for name in self._seen - mapped if os.path.exists(name))


@dataclass
class Request:
    """One completion. Times are monotonic seconds. `error` is empty for a complete answer."""

    rank: str
    began: float
    ended: float
    error: str


class Load:
    """Sends completions to each rank, one after another."""

    def __init__(self, urls: dict[str, str]) -> None:
        self.done: list[Request] = []
        self._ended = threading.Event()
        self._threads = [threading.Thread(target=self._ask, args=u, daemon=True) for u in urls.items()]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def _ask(self, rank: str, url: str) -> None:
        count = 0
        while not self._ended.wait(REQUEST_EACH_S):
            count += 1
            # Every fourth prompt is repeated, so that a cache may have it.
            prompt = f"{rank} {count % 4 and count} " + "word " * 60
            data = json.dumps({"model": "demo", "prompt": prompt, "max_tokens": 8, "ignore_eos": True}).encode()
            began = time.monotonic()
            error = ""
            try:
                request = urllib.request.Request(f"{url}/v1/completions", data, {"Content-Type": "application/json"})
                with _OPEN(request, timeout=REQUEST_S) as answer:
                    if json.load(answer)["usage"]["completion_tokens"] != 8:
                        error = "fewer tokens than requested"
            except (OSError, ValueError, KeyError) as e:
                error = str(e) or repr(e)
            except Exception as e:  # http.client's own, such as an answer that breaks off
                error = repr(e)
            self.done.append(Request(rank, began, time.monotonic(), error))

    def stop(self) -> None:
        self._ended.set()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(REQUEST_S + 5)


@dataclass
class Gauges:
    """One reading of the daemon's gauges. `at`: monotonic seconds. `daemon`: number of its start."""

    at: float
    daemon: int
    values: dict[str, float] = field(default_factory=dict)


def look(node: Node) -> Gauges | None:
    """None if the daemon does not respond."""
    code, text = node.get("/metrics")
    pid = node.process.pid if node.process is not None else 0
    if code != 200:
        return None
    samples = {s.name: s.value for f in text_string_to_metric_families(text) for s in f.samples}
    state = node.home
    try:
        values = {
            "resident_bytes": samples["yrnode_daemon_resident_bytes"],
            "open_files": samples["yrnode_daemon_open_files"],
            "tasks": samples["yrnode_daemon_tasks"],
            "threads": float(len(os.listdir(f"/proc/{pid}/task"))),
            "event_file_bytes": float(sum(p.stat().st_size for p in state.glob("events.jsonl*"))),
            "state_dir_bytes": float(_size(state)),
            "run_dir_entries": float(sum(1 for _ in node.run_dir.rglob("*"))),
            "shm_files": float(len({s for one in node.records() for s in one.shared_memory})),
            "cpu_seconds": (p.cpu_ticks if (p := process_table.read_process(pid)) else 0) / process_table.TICKS_PER_S,
        }
    except (OSError, KeyError):
        return None
    return Gauges(time.monotonic(), node.starts, values)


def _size(state: Path) -> int:
    """The size of yrnode's own state, without the events and etcd's data, of which a drill keeps copies."""
    total = 0
    for folder, folders, names in os.walk(state):
        folders[:] = [f for f in folders if not f.startswith(("data", "etcd"))]
        for name in names:
            if not name.startswith("events.jsonl"):
                try:
                    total += os.lstat(os.path.join(folder, name)).st_size
                except OSError:
                    continue
    return total


def urls(status: dict[str, Any]) -> dict[str, str]:
    """The URL of each rank."""
    return {
        name: c["checks"]["health"]["detail"].partition("/health")[0]
        for name, c in status["components"].items()
        if c["tier"] == "engine"
    }
