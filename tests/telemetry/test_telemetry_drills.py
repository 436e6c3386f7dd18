"""A real Prometheus scrapes real daemons, and each failure fires its alert.

Every `for:` is shortened to a second (`quickened`), but the expressions are unchanged. The rule tests cover the
durations. The alerts for the failures of tests/incidents are tested there.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.background_thread import run_in_thread
from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file, node_file
from tests.support.keys import hold_worker_state
from tests.support.node import RunningNode, yrnode
from tests.support.prometheus import Prometheus, needs_prometheus, prometheus
from tests.support.rank_client import ask, url
from tests.support.releases import use_datasystem

WINDOWS = {
    "yrnode.explain.status.cache_stats.COLD_S": 5.0,
    "yrnode.explain.status.cache_stats.DEFAULT_WINDOW_S": 10.0,
}
pytestmark = [
    pytest.mark.long,
    needs_prometheus,
    pytest.mark.windows(WINDOWS),
    pytest.mark.usefixtures("quick_commands"),
]


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    """With datasystem 0.8.1, whose registration in etcd a test can change."""
    with yrnode(node_file(cache=True, args={"shutdown-timeout": 1}).changed(use_datasystem()), ready=True) as node:
        yield node


@pytest.fixture(scope="module")
def watcher(node: RunningNode) -> Iterator[Prometheus]:
    """Scrapes the node. No alert fires at first."""
    with prometheus(nodes={"n0": node}) as server:
        server.wait_quiet()
        yield server


def test_a_working_directory_that_cannot_be_created(node: RunningNode, watcher: Prometheus) -> None:
    assert node.cli("stop", "serve", "--yes").returncode == 0
    node.wait("stopped", lambda: node.component("rank/serve/0")["state"] == "stopped")
    directory = node.home / "rank-serve-0"
    directory.rename(directory.with_name("aside"))
    directory.write_text("a file in its place")
    assert node.cli("start", "serve", "--yes").returncode == 0
    watcher.wait("YrnodeComponentHeld", node="n0", component="rank/serve/0", state="cleaning", reason="disk-full")
    directory.unlink()
    node.wait_ready()
    watcher.wait_quiet()


def test_a_cache_without_hits(node: RunningNode, watcher: Prometheus) -> None:
    with sending_requests(node, shared=False):
        watcher.wait("YrnodeCacheCold", 90, node="n0", component="rank/serve/0")
    with sending_requests(node, shared=True):
        watcher.wait_quiet(seconds=90)


def test_a_stopped_worker(node: RunningNode, watcher: Prometheus) -> None:
    assert node.cli("stop", "worker", "--yes").returncode == 0
    with sending_requests(node, shared=False):
        watcher.wait("YrnodeCacheOff", 90, node="n0", component="rank/serve/0", use="worker-not-ready")
    assert node.cli("start", "worker", "--yes").returncode == 0
    node.wait_ready()
    with sending_requests(node, shared=True):
        watcher.wait_quiet(seconds=90)


@contextlib.contextmanager
def sending_requests(node: RunningNode, *, shared: bool) -> Iterator[None]:
    """Send requests to rank 0, one after another. If they share no prefix, no cache can have them."""
    base = url(node, "rank/serve/0")

    def send(stop: threading.Event) -> None:
        while not stop.wait(0.2):
            text = ("once upon a time " if shared else f"{time.time_ns()} {os.urandom(300).hex()} ") * 40
            with contextlib.suppress(OSError):
                ask(base, 5, prompt=text)

    with run_in_thread(send, 30):
        yield


def test_a_worker_that_is_not_registered(node: RunningNode, watcher: Prometheus) -> None:
    before = node.component("worker")["pid"]
    # This counts only once etcd has been available for 30 s.
    with hold_worker_state(node, "recover"):
        watcher.wait("YrnodeWorkerOutOfRing", 90, node="n0", component="worker", check="registration")
    watcher.wait_quiet()
    assert node.component("worker")["pid"] == before


def test_a_removed_log_file(node: RunningNode, watcher: Prometheus) -> None:
    (node.dir / "log/etcd.log").unlink()
    watcher.wait("YrnodeDiskTrouble", node="n0", check="logs")
    assert node.cli("restart", "etcd", "--yes").returncode == 0
    node.wait_ready()
    watcher.wait_quiet()


def test_a_rank_that_is_killed_three_times(node: RunningNode, watcher: Prometheus) -> None:
    # Drills do not count towards the restart limit.
    for _ in range(3):
        assert "YrnodeRestartsOften" not in watcher.names()
        assert node.cli("drill", "kill", "rank/serve/0", "--yes", timeout=110).returncode == 0
    watcher.wait("YrnodeRestartsOften", component="rank/serve/0")
    watcher.wait_quiet("YrnodeRestartsOften")


def test_a_daemon_without_cpu_time() -> None:
    """It runs for 50 ms each second: it still responds, but reconciles late."""
    # The shared node is scraped every second, which alone would use up that time.
    with yrnode(node_file(1), ready=True) as node, prometheus(scrape="5s") as watcher:
        with stopping_periodically(node.process.pid, run_s=0.05, stop_s=1.0):
            watcher.targets({"n0": node.api})
            watcher.wait("YrnodeLoopSlow", 200, node="n0")
        assert node.status()["ready"]


@contextlib.contextmanager
def stopping_periodically(pid: int, run_s: float, stop_s: float) -> Iterator[None]:

    def stop_and_continue(stop: threading.Event) -> None:
        while not stop.wait(run_s):
            os.kill(pid, signal.SIGSTOP)
            stop.wait(stop_s)
            os.kill(pid, signal.SIGCONT)

    with run_in_thread(stop_and_continue):
        yield


def test_a_node_with_another_version(tmp_path: Path) -> None:
    with prometheus() as watcher, cluster(cluster_file(2), 2, start=False) as both:
        both["n0"].start()
        watcher.targets({"n0": both["n0"].api})
        package = shutil.copytree(Path(__file__).parents[2] / "yrnode", tmp_path / "yrnode")
        with (package / "__init__.py").open("a") as file:
            file.write('__version__ = "9.9.9"')
        both["n1"].start(env={"PYTHONPATH": str(tmp_path)})
        watcher.wait("YrnodeConfigurationDiffers", peer="n1")
