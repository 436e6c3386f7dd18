"""The thread of the event loop uses no file system, whatever the daemon does."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import guarded_daemon
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import D, Node, split
from tests.support.waiting import scale
from yrnode.api import routes

FORBIDDEN = (
    "open('/etc/passwd')",
    "Path('/etc').exists()",
    "os.statvfs('/')",
    "os.rename(report, report)",
    "os.write(fd, b'')",
    "os.stat('/proc/self/cwd')",
    "import colorsys",
    "subprocess.run('true')",
)
ALLOWED = ("open('/proc/self/stat')", "os.listdir('/sys')", "await asyncio.to_thread(os.stat, '/')")
SCRIPT = """
import asyncio, concurrent.futures.thread, os, subprocess, sys
from pathlib import Path
from tests.support.guarded_daemon import guard_event_loop
async def main(report):
    fd = os.open(report, os.O_WRONLY | os.O_CREAT)
    guard_event_loop(report)
{}
asyncio.run(main(sys.argv[1]))
"""


def test_the_guard_reports_what_is_forbidden(tmp_path: Path) -> None:
    step = "    size = os.lseek(fd, 0, 2); {0}; assert (os.lseek(fd, 0, 2) > size) is {1}, {0!r}\n"
    steps = "".join(step.format(line, line in FORBIDDEN) for line in (*FORBIDDEN, *ALLOWED))
    argv = [sys.executable, "-c", SCRIPT.format(steps), tmp_path / "guard"]
    subprocess.run(argv, cwd=Path(__file__).parents[2], check=True, timeout=scale(60))


def wait_until_replaced(node: Node, name: str, pid: int) -> None:
    node.wait(f"a new {name}", lambda: node.pids().get(name) not in (pid, None), 120)
    node.wait_ready()


@pytest.mark.long
@pytest.mark.timeout(480)
def test_the_event_loop_uses_no_file_in_the_life_of_a_node(request: pytest.FixtureRequest) -> None:
    node = Node(split(cache=True).changed({"etcd.tls": "./certs"}), "n0")
    request.addfinalizer(node.close)
    assert node.cli("certs").returncode == 0
    shutil.copytree(node.dir / "ca/n0/certs", node.dir / "certs", dirs_exist_ok=True)
    prefix = guarded_daemon.build_prefix(node.dir / "guard")
    node.start(prefix=prefix)
    node.wait_ready()
    for path in {name.removeprefix("GET ") for name in routes.READ_ROUTES} - {"/stream"}:
        url = "/logs?name=worker" if path == "/logs" else path
        # A busy host needs longer for the OpenAPI document than one request waits.
        node.wait(f"answer to {url}", lambda url=url: node.get(url)[0] == 200)
    assert node.get("/nothing")[0] == 404
    socket = next(node.dir.glob("**/yrnode.sock"))
    socket.unlink()
    node.wait("a new control socket", socket.exists)
    assert node.process is not None
    node.process.send_signal(signal.SIGHUP)
    (node.dir / "env.sh").write_text("export GUARDED=1\n")
    apply_changes(node, {"env_from": ["./env.sh"]})
    run_command(node, "rollout")
    node.wait_ready()
    for command in ("config history", "config diff 1 2", "pause all --yes", "resume all --yes"):
        assert node.cli(*command.split()).returncode == 0, command
    for name in (D, "worker"):
        os.kill(pid := node.pids()[name], signal.SIGKILL)
        wait_until_replaced(node, name, pid)
    node.process.send_signal(signal.SIGUSR1)
    assert node.process.wait(scale(60)) == 0
    node.start(prefix=prefix)
    node.wait_ready()
    for command, name in (("restart d --yes", D), ("drill etcd-empty --yes", "worker")):
        pid, answer = node.pids()[name], node.cli(*command.split(), timeout=180)
        assert answer.returncode == 0, answer
        wait_until_replaced(node, name, pid)
    assert node.cli("drain", "--yes", timeout=120).returncode == 0
    assert node.stop() == 0
    assert sorted(set((node.dir / "guard").read_text().splitlines())) == []
