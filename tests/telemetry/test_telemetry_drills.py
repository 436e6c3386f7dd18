"""A real Prometheus scrapes real daemons, and each failure fires its alert.

Every `for:` is shortened to a second (`quickened`), but the expressions are unchanged. The rule tests cover the
durations.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.background_thread import run_in_thread
from tests.support.cluster import cluster, cluster_of
from tests.support.etcd import post
from tests.support.keys import hold_worker_state
from tests.support.node import RunningNode, add_worker_flags, cluster_text, yrnode
from tests.support.prometheus import Prometheus, needs_prometheus, prometheus
from tests.support.rank_client import ask, url

pytestmark = [pytest.mark.slow, needs_prometheus]


SHORT_COLD_PERIOD = (
    "import runpy, sys; import yrnode.explain.status.cache_stats as stats; stats.COLD_S = 5.0; "
    "sys.argv = sys.argv[1:]; runpy.run_path(sys.argv[0], run_name='__main__')"
)
"""A worker may have an empty cache for 5 s instead of 10 minutes."""


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(cluster_text(), start=False) as node:
        node.start(prefix=(sys.executable, "-c", SHORT_COLD_PERIOD))
        node.wait_ready()
        yield node


@pytest.fixture(scope="module")
def watcher(node: RunningNode) -> Iterator[Prometheus]:
    """Scrapes the node. No alert fires at first."""
    with prometheus() as server:
        server.targets({"n0": node.api})
        server.wait_quiet()
        yield server


def get_etcd_url(node: RunningNode) -> str:
    return f"http://127.0.0.1:{node.config.read_text().partition('client_port: ')[2].split(',')[0]}"


def test_a_full_database_of_etcd(node: RunningNode, watcher: Prometheus) -> None:
    alarm = {"memberID": "0", "alarm": "NOSPACE"}
    post(get_etcd_url(node), "maintenance/alarm", {"action": "ACTIVATE", **alarm})
    watcher.wait("YrnodeEtcdRejectsWrites", node="n0")
    watcher.wait("YrnodeEtcdNearlyFull", component="etcd")
    (raised,) = post(get_etcd_url(node), "maintenance/alarm", {"action": "GET", **alarm})["alarms"]
    post(get_etcd_url(node), "maintenance/alarm", {"action": "DEACTIVATE", **raised})
    watcher.wait_quiet()


def test_an_etcd_that_does_not_respond(node: RunningNode, watcher: Prometheus) -> None:
    with ThreadPoolExecutor(1) as pool:
        drill = pool.submit(node.cli, "drill", "etcd-down", "etcd", "--yes", timeout=110)
        watcher.wait("YrnodeEtcdUnavailable", node="n0")
        assert drill.result().returncode == 0
    watcher.wait_quiet()


def test_a_removed_log_file(node: RunningNode, watcher: Prometheus) -> None:
    (node.dir / "log/etcd.log").unlink()
    watcher.wait("YrnodeDiskTrouble", node="n0", check="logs")
    assert node.cli("restart", "etcd", "--yes").returncode == 0
    node.wait_ready()
    watcher.wait_quiet()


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


def test_a_worker_that_is_not_registered(node: RunningNode, watcher: Prometheus) -> None:
    before = node.component("worker")["pid"]
    # This counts only once etcd has been available for 30 s.
    with hold_worker_state(node, "recover"):
        watcher.wait("YrnodeWorkerOutOfRing", 90, node="n0", component="worker", check="registration")
    watcher.wait_quiet()
    assert node.component("worker")["pid"] == before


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


def test_a_check_that_fails_without_a_restart(node: RunningNode, watcher: Prometheus) -> None:
    before = node.pids()
    with ThreadPoolExecutor(1) as pool:
        # The rank stays ready, because it answers all other requests.
        pool.submit(ask, url(node, "rank/serve/0"), 120, prompt="[fake:stuck]")
        watcher.wait("YrnodeCheckFails", 90, node="n0", component="rank/serve/0", check="progress")
        assert node.pids() == before
        assert node.cli("restart", "serve", "--drain", "0s", "--yes").returncode == 0
    node.wait_ready()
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


def test_a_rank_that_hangs_and_is_then_killed_twice(node: RunningNode, watcher: Prometheus) -> None:
    assert node.cli("drill", "hang", "rank/serve/0", "--yes", timeout=110).returncode == 0
    watcher.wait("YrnodeRankHung", node="n0", component="rank/serve/0", reason="hung")
    # The third restart within an hour fires the other alert. Drills do not count towards the restart limit.
    for _ in range(2):
        assert "YrnodeRestartsOften" not in watcher.names()
        assert node.cli("drill", "kill", "rank/serve/0", "--yes", timeout=110).returncode == 0
    watcher.wait("YrnodeRestartsOften", component="rank/serve/0")
    watcher.wait_quiet("YrnodeRankHung", "YrnodeRestartsOften")


def test_a_killed_daemon(node: RunningNode, watcher: Prometheus) -> None:
    node.kill()
    watcher.wait("YrnodeDown", node="n0")
    node.start()
    node.wait_ready()
    watcher.wait_quiet("YrnodeRankHung", "YrnodeRestartsOften")


def test_a_daemon_without_cpu_time() -> None:
    """It runs for a few milliseconds each second: it still responds, but reconciles late."""
    with prometheus(scrape="15s") as watcher, yrnode(cluster_text(ranks=1)) as node:
        node.wait_ready()
        with stopping_periodically(node.process.pid, run_s=0.02, stop_s=1.0):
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


def test_a_component_with_an_invalid_argument() -> None:
    text = add_worker_flags(cluster_text(), "foo_bar: 1")
    with prometheus() as watcher, yrnode(text) as node:
        watcher.targets({"n0": node.api})
        watcher.wait("YrnodeComponentFailed", component="worker", reason="configuration")
        watcher.wait("YrnodeNodeNotReady", node="n0")


def test_a_group_with_an_invalid_argument() -> None:
    with prometheus() as watcher, yrnode(cluster_text(ranks=1, extra_args=", no-such-flag: true")) as node:
        watcher.targets({"n0": node.api})
        watcher.wait("YrnodeGroupFailed", group="serve")
        watcher.wait("YrnodeNotServing")
        watcher.wait("YrnodeActionNeeded")
        assert node.cli("pause", "--yes").returncode == 0
        watcher.wait("YrnodePausedForLong")


def test_an_absent_node_and_one_with_another_version(tmp_path: Path) -> None:
    with prometheus() as watcher, cluster(cluster_of(2), 2, start=False) as both:
        both["n0"].start()
        watcher.targets({"n0": both["n0"].api})
        watcher.wait("YrnodeGroupWaitsForNode", group="serve", peer="n1")
        package = shutil.copytree(Path(__file__).parents[2] / "yrnode", tmp_path / "yrnode")
        with (package / "__init__.py").open("a") as file:
            file.write('__version__ = "9.9.9"')
        both["n1"].start(env={"PYTHONPATH": str(tmp_path)})
        watcher.wait("YrnodeConfigurationDiffers", peer="n1")
