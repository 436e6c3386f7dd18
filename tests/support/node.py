"""A real `yrnode run` for tests, in its own directory and on free ports."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, TypeVar

from ruamel.yaml import YAMLError

from tests.support import guarded_daemon
from tests.support.cluster_file import ClusterFile
from tests.support.waiting import scale, wait_until
from tests.support.windows import add_windows
from yrnode.process import process_table
from yrnode.programs.base.spec.installed_datasystem import read_installation

BIN = Path(sys.executable).parent
HAS_COORDINATOR = read_installation((str(BIN / "dscli"),)).needs_coordinator
"""False with Python 3.10 or glibc 2.34, which get datasystem 0.8.1."""
CACHE_COMPONENTS = ("coordinator", "worker") if HAS_COORDINATOR else ("worker",)
Stack = TypeVar("Stack", bound=Any)
open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
"""Ignores the proxies of the environment."""


class RunningNode:
    """`dir` contains the cluster file and all files of the daemon. `name`: its node, if the file has several."""

    program = BIN / "yrnode"

    def __init__(self, file: ClusterFile | str, name: str = "", where: Path | None = None) -> None:
        # a short path, because sockets are created in it
        self.dir = where or Path(tempfile.mkdtemp(prefix="yrt-", dir="/tmp"))
        self.name = name
        self.config = self.dir / "cluster.yaml"
        self.config.write_text(str(file))
        self.output = self.dir / f"out{name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.api = _find_api(file, name)
        self.home = self.dir / (f"{name}/state" if name else "state")
        self._which = ("--config", str(self.config), *(("--node", name) if name else ()))

    def start(self, env: dict[str, str] | None = None, prefix: Sequence[str] = ()) -> None:
        """`prefix`: arguments in front of the command, of a program that executes it."""
        if not prefix and (report := os.environ.get("YRNODE_TEST_GUARD")):
            prefix = guarded_daemon.build_prefix(report)
        with open(self.output, "ab") as out:
            self.process = subprocess.Popen(
                [*prefix, str(self.program), "run", *self._which],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=add_windows({**os.environ, **(env or {})}),
                start_new_session=True,
            )

    def cli(self, *words: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(self.program), *words, *self._which],
            # Its address may be in another namespace, and the command would use ssh before the node's first start.
            env={**os.environ, "YRNODE_NODE": self.name} if self.name else None,
            capture_output=True,
            text=True,
            timeout=scale(timeout),
            check=False,
            # Linux divides the CPU among sessions, so in that of the tests it would compete with all of them.
            start_new_session=True,
        )

    def get(self, path: str) -> tuple[int, str]:
        """HTTP status and body, or (0, "") if no process listens."""
        try:
            with open_url(f"http://{self.api}{path}", timeout=scale(5)) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as e:
            return e.code, e.read().decode()
        except OSError:
            return 0, ""

    def status(self) -> dict[str, Any]:
        code, body = self.get("/status")
        return json.loads(body) if code == 200 else {"ready": False, "components": {}, "groups": {}}

    def component(self, name: str) -> dict[str, Any]:
        return self.status()["components"].get(name, {})

    def pids(self) -> dict[str, int]:
        return {name: c["pid"] for name, c in self.status()["components"].items()}

    def events(self) -> list[dict[str, Any]]:
        """Waits for the daemon, which may be starting."""
        return json.loads(self.wait("the events", lambda: self.get("/events?since=0")[1]))

    def find_events(self, type: str) -> list[dict[str, Any]]:
        return [event for event in self.events() if event["type"] == type]

    def get_restart_cause(self, group: str = "serve") -> str:
        """Why the group has last restarted or failed. The status has no cause once the group is ready."""
        events = [
            e for e in self.events() if e["target"] == group and e["type"] in ("group-restarting", "group-failed")
        ]
        return f"{events[-1]['message']} ({events[-1].get('detail', '')})"

    def get_node_problem(self, check: str) -> str:
        """The detail of a check of the node, if it fails."""
        found = self.status().get("node_checks", {}).get(check, {})
        return found["detail"] if found.get("failing") else ""

    def wait(self, what: str, condition: Callable[[], Any], seconds: float = 60.0) -> Any:
        """Return the first true value of the condition, or fail with the end of the daemon's output."""

        def poll() -> Any:
            value = condition()
            if not value and self.process is not None and self.process.poll() is not None:
                raise AssertionError(f"yrnode ended ({self.process.returncode}) before {what}:\n{self.tail()}")
            return value

        return wait_until(poll, seconds, lambda: f"no {what}:\n{self.tail()}")

    def wait_ready(self, seconds: float = 90.0) -> dict[str, Any]:
        return self.wait("ready", lambda: (s := self.status())["ready"] and s, seconds)

    def wait_for_event(self, target: str, type: str, after: int = 0) -> dict[str, Any]:
        """Return the first one with a number above `after`. An event may be later than the status that it reports."""

        def find_event() -> dict[str, Any] | None:
            events = json.loads(self.get(f"/events?since={after}")[1] or "[]")
            return next((e for e in events if (e["target"], e["type"]) == (target, type)), None)

        return self.wait(f"event {type} of {target}", find_event)

    def is_idle(self) -> bool:
        """Whether no engine had a test request for a second."""
        ranks = [c["checks"] for name, c in self.status()["components"].items() if name.startswith("rank/")]
        details = [checks[name]["detail"] for checks in ranks for name in ("canary", "cache") if name in checks]
        ages = [re.search(r"(\d+) s ago", detail) for detail in details]
        return bool(ages) and all(age and int(age[1]) >= 1 for age in ages)

    def wait_for_etcd(self) -> None:
        """Until the node accepts changes. It may be ready before it has read etcd."""
        self.wait("etcd", lambda: self.status().get("config", {}).get("blocker") == "")

    def tail(self) -> str:
        return self.output.read_text(errors="replace")[-3000:] if self.output.exists() else ""

    def left(self) -> list[str]:
        """Running processes with the mark of this directory."""
        home = str(self.home)
        return [
            str(p)
            for p in process_table.list_processes()
            if p.state not in "ZX" and process_table.read_marks(p.pid)[1] == home
        ]

    def stop(self, seconds: float = 60.0) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(scale(seconds))

    def kill(self) -> None:
        """Send SIGKILL to the daemon only."""
        assert self.process is not None
        self.process.kill()
        self.process.wait(scale(30))

    def signal_components(self, number: int) -> None:
        home = str(self.home)
        for pid in [p.pid for p in process_table.list_processes() if process_table.read_marks(p.pid)[1] == home]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill_everything(self) -> None:
        """The daemon and its components, as a loss of power does."""
        self.kill()
        self.process = None

        def kill_components() -> bool:
            # A component may have forked since the processes were listed.
            self.signal_components(signal.SIGKILL)
            return not self.left()

        self.wait("the end of all processes", kill_components)

    def close(self) -> None:
        if self.process is not None and self.process.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.stop()
            if self.process.poll() is None:
                self.kill()
        self.signal_components(signal.SIGKILL)
        shutil.rmtree(self.dir, ignore_errors=True)


def _find_api(file: ClusterFile | str, name: str) -> str:
    """The address of a node's API, by default of the first node. Empty if the file has none, or is invalid."""
    try:
        keys = ClusterFile.parse(file) if isinstance(file, str) else file
        node = keys["nodes"][name or next(iter(keys["nodes"]))]
        return (node if "api" in node else keys)["api"]["listen"]
    except (YAMLError, LookupError, TypeError, ValueError):
        return ""


def read_existing(paths: Iterable[Path]) -> dict[str, str]:
    """The texts by path, without temporary files and files of processes that have vanished since they were listed."""
    texts = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            texts[str(path)] = path.read_text(errors="replace")
    return texts


@contextlib.contextmanager
def manage(stack: Stack, *, start: bool = True, ready: bool = False) -> Iterator[Stack]:
    """Start a node or a cluster, optionally wait until it is ready, and remove it after the block."""
    with contextlib.closing(stack):
        if start:
            stack.start()
        if ready:
            stack.wait_ready()
        yield stack


def yrnode(
    file: ClusterFile | str, *, start: bool = True, ready: bool = False
) -> AbstractContextManager[RunningNode]:
    return manage(RunningNode(file), start=start, ready=ready)
