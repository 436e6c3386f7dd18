"""A temporary host with a real systemd and yrnode as its service."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_file import ClusterFile
from tests.support.etcd import ETCD
from tests.support.node import BIN, RunningNode, open_url
from tests.support.waiting import scale
from yrnode.deploy.on_host.environment import SERVICE_PATH

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "tests/tools/systemd_boot.sh"
UNIT = "yrnode.service"
_UNSUPPORTED = 77
_NEW_NET = 0x40000000


class SystemdHost:
    """`bind`: directories that it shares with this host. All others are temporary copies."""

    def __init__(self, *bind: Path, init: str = "systemd") -> None:
        self.dir = Path(tempfile.mkdtemp(prefix="yrbox-", dir="/tmp"))
        paths = dict.fromkeys(str(p) for p in (ROOT, *bind))
        self._env = {
            **os.environ,
            "YRNODE_BOX_BIND": " ".join(paths),
            "YRNODE_BOX_PYTHON": sys.base_prefix,
            "YRNODE_BOX_INIT": init,
        }
        started = self._call_script("start")
        if started.returncode:
            self.close()
            if started.returncode == _UNSUPPORTED:
                pytest.skip(started.stderr.strip())
            raise AssertionError(started.stderr)
        self._attach()

    def _call_script(self, verb: str, *words: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
        argv = [SCRIPT, verb, self.dir, *words]
        return subprocess.run(
            argv, env=self._env, capture_output=True, text=True, timeout=scale(timeout), check=False
        )

    def _attach(self) -> None:
        unshare = (self.dir / "pid").read_text().strip()
        self.init = Path(f"/proc/{unshare}/task/{unshare}/children").read_text().split()[0]
        self._net = ThreadPoolExecutor(1, initializer=self.enter_net)

    def power_off(self, *, orderly: bool) -> None:
        """Its disk and its devices stay."""
        self._net.shutdown()
        done = self._call_script("shutdown" if orderly else "cut-power", timeout=450)
        assert done.returncode == 0, done.stderr

    def boot(self, network_pid: int) -> None:
        """Boot again in the network of that process, without waiting for the enabled units."""
        done = self._call_script("boot", str(network_pid))
        assert done.returncode == 0, done.stderr
        self._attach()

    def enter_net(self) -> None:
        """Move only the calling thread into the network of the temporary host."""
        with open(f"/proc/{self.init}/ns/net") as f:
            if ctypes.CDLL(None, use_errno=True).setns(f.fileno(), _NEW_NET):
                raise OSError(ctypes.get_errno(), "setns")

    def in_net(self, function: Callable[[], Any]) -> Any:
        return self._net.submit(function).result(scale(30))

    def run(self, *words: str, stdin: str = "", check: bool = True, timeout: float = 60) -> str:
        done = subprocess.run(
            [SCRIPT, "exec", self.dir, *words],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=scale(timeout),
            check=False,
        )
        assert not check or done.returncode == 0, f"{words}: {done.stderr}"
        return done.stdout.strip()

    def write(self, path: str, text: str) -> None:
        self.run("mkdir", "-p", os.path.dirname(path))
        self.run("tee", path, stdin=text)

    def systemctl(self, *words: str, check: bool = True) -> str:
        return self.run("systemctl", *words, check=check)

    def show(self, what: str) -> str:
        return self.systemctl("show", UNIT, "-P", what)

    def journal(self, *matches: str) -> list[dict[str, Any]]:
        self.run("journalctl", "--sync")
        lines = self.run("journalctl", "-u", UNIT, "-o", "json", "--no-pager", *matches).splitlines()
        return [json.loads(line) for line in lines]

    def processes(self) -> dict[int, int]:
        """The processes in the unit's control group, each with its session."""
        group = self.run("cat", f"/sys/fs/cgroup/system.slice/{UNIT}/cgroup.procs", check=False).split()
        table = self.run("ps", "-eo", "pid=,sid=").splitlines()
        sessions = dict(map(int, line.split()) for line in table)
        return {int(p): sessions[int(p)] for p in group if int(p) in sessions}

    def close(self) -> None:
        if hasattr(self, "_net"):
            self._net.shutdown()
        self._call_script("stop")
        with contextlib.suppress(FileNotFoundError):
            self.dir.rmdir()


class Service(RunningNode):
    """yrnode as a service, with the unit of the repository and a drop-in with its path."""

    def __init__(self, file: ClusterFile, *bind: Path) -> None:
        super().__init__(file)
        try:
            self.box = SystemdHost(self.dir, *bind)
        except BaseException:
            super().close()
            raise
        self.box.write(f"/etc/systemd/system/{UNIT}", (ROOT / "systemd" / UNIT).read_text())
        self.drop_in("test", f"ExecStart=\nExecStart={BIN}/yrnode run --config {self.config}\nRestartSec=200ms")
        self.drop_in("etcd", f"Environment=PATH={SERVICE_PATH}:{ETCD.parent}")

    def drop_in(self, name: str, settings: str) -> None:
        self.box.write(f"/etc/systemd/system/{UNIT}.d/{name}.conf", f"[Service]\n{settings}\n")
        self.box.systemctl("daemon-reload")

    def get(self, path: str) -> tuple[int, str]:
        return self.box.in_net(lambda: super(Service, self).get(path))  # type: ignore[no-any-return]

    def tail(self) -> str:
        return self.box.run("journalctl", "-u", UNIT, "-n", "60", "-o", "cat", "--no-pager", check=False)

    def main(self) -> int:
        return int(self.box.show("MainPID"))

    def children(self) -> dict[int, int]:
        """The processes of components, each with its session, without the daemon's own helpers."""
        leaders = set(self.pids().values())
        return {pid: sid for pid, sid in self.box.processes().items() if sid in leaders}

    def wait_new_main(self, old: int, seconds: float = 20) -> int:
        """Wait until another daemon is active and has adopted the components."""

        def new() -> int:
            pid = self.main()
            return pid if pid not in (0, old) and self.box.show("ActiveState") == "active" else 0

        pid = self.wait("new daemon", new, seconds)
        self.wait("adopted components", lambda: self.status()["ready"], seconds)
        return pid

    @contextlib.contextmanager
    def under_requests(self) -> Iterator[list[str]]:
        """Send requests during the block. The list contains "ok" or the problem for each of them."""
        answers: list[str] = []
        over = threading.Event()
        port = ClusterFile.parse(self.config.read_text())["groups"]["serve"]["port"]
        url = f"http://127.0.0.1:{port}/v1/completions"
        body = json.dumps({"model": "demo", "prompt": "hello", "max_tokens": 4}).encode()

        def send_requests() -> None:
            self.box.enter_net()
            while not over.is_set():
                request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
                try:
                    with open_url(request, timeout=scale(10)) as response:
                        answers.append("ok" if json.load(response)["choices"] else "empty")
                except OSError as e:
                    answers.append(repr(e))
                time.sleep(0.02)

        thread = threading.Thread(target=send_requests)
        thread.start()
        try:
            self.wait("first answer", lambda: answers, 20)
            yield answers
        finally:
            over.set()
            thread.join(scale(20))

    def close(self) -> None:
        self.box.close()
        super().close()
