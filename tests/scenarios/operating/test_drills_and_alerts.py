"""An operator runs drills and causes faults on one node with a cache, which a real Prometheus scrapes.

Every `for:` of an alert is shortened to a second, but the expressions are unchanged. The rule tests cover the
durations. The alerts for the failures of tests/incidents are tested there.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.cli.test_cli_check import as_json, by_name
from tests.support.background_thread import run_in_thread
from tests.support.cluster_file import node_file
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url
from tests.support.node import RunningNode, yrnode
from tests.support.prometheus import Prometheus, needs_prometheus, prometheus
from tests.support.rank_client import ask, url
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.explain.status.restart_timing import COMPONENT_PHASES, GROUP_PHASES

WINDOWS = {
    "yrnode.explain.status.cache_stats.COLD_S": 5.0,
    "yrnode.explain.status.cache_stats.DEFAULT_WINDOW_S": 10.0,
    "yrnode.node.daemon.composition.FILES_PERIOD_S": 1.0,
    "yrnode.policy.cluster.cluster_sync.RESTORE_PERIOD_S": 3.0,
}
pytestmark = [
    pytest.mark.long,
    needs_prometheus,
    pytest.mark.windows(WINDOWS),
    pytest.mark.usefixtures("quick_commands"),
]
LASTING = "YrnodeRestartsOften"
"""It counts the restarts of an hour, so a test cannot undo it."""


@shared_stack
def node() -> Iterator[RunningNode]:
    with (
        yrnode(node_file(cache=True, args={"shutdown-timeout": 1})) as node,
        prometheus(nodes={"n0": node}) as server,
    ):
        node.watcher = server
        yield node


@pytest.fixture
def watcher(node: RunningNode) -> Prometheus:
    """The node's Prometheus, once no alert fires."""
    node.watcher.wait_quiet(LASTING)
    return node.watcher


def test_check_takes_the_resources_of_the_running_daemon_for_no_blockers(node: RunningNode) -> None:
    checks = by_name(as_json(node, 0))
    assert "ports" not in checks
    assert (checks["memory"]["severity"], checks["other nodes"]["severity"]) == ("not here", "not here")

    def read_facts() -> dict[str, str]:
        key = encoded(f"/yrnode/{node.status()['cluster']}/nodes/n0")
        found = post(etcd_url(node), "kv/range", {"key": key}).get("kvs")
        return json.loads(base64.b64decode(found[0]["value"])).get("facts", {}) if found else {}

    # Other nodes compare the facts in its key.
    node.wait("its facts", lambda: "PYTHONHASHSEED of serve" in read_facts())


def test_a_working_directory_that_cannot_be_created_fires_an_alert(node: RunningNode, watcher: Prometheus) -> None:
    assert node.cli("stop", "serve", "--yes").returncode == 0
    node.wait("stopped", lambda: node.component("rank/serve/0")["state"] == "stopped")
    directory = node.home / "rank-serve-0"
    directory.rename(directory.with_name("aside"))
    directory.write_text("a file in its place")
    assert node.cli("start", "serve", "--yes").returncode == 0
    watcher.wait("YrnodeComponentHeld", node="n0", component="rank/serve/0", state="cleaning", reason="disk-full")
    directory.unlink()
    node.wait_ready()
    watcher.wait_quiet(LASTING)


def test_a_cache_without_hits_fires_an_alert(node: RunningNode, watcher: Prometheus) -> None:
    with sending_requests(node, shared=False):
        watcher.wait("YrnodeCacheCold", 90, node="n0", component="rank/serve/0")
    with sending_requests(node, shared=True):
        watcher.wait_quiet(LASTING, seconds=90)


def test_a_stopped_worker_fires_an_alert(node: RunningNode, watcher: Prometheus) -> None:
    assert node.cli("stop", "worker", "--yes").returncode == 0
    with sending_requests(node, shared=False):
        watcher.wait("YrnodeCacheOff", 90, node="n0", component="rank/serve/0", use="worker-not-ready")
    assert node.cli("start", "worker", "--yes").returncode == 0
    node.wait_ready()
    with sending_requests(node, shared=True):
        watcher.wait_quiet(LASTING, seconds=90)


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


def test_a_removed_log_file_fires_an_alert(node: RunningNode, watcher: Prometheus) -> None:
    (node.dir / "log/etcd.log").unlink()
    watcher.wait("YrnodeDiskTrouble", node="n0", check="logs")
    assert node.cli("restart", "etcd", "--yes").returncode == 0
    node.wait_ready()
    watcher.wait_quiet(LASTING)


def test_a_daemon_without_cpu_time_restarts_nothing_and_its_loop_is_measured(
    node: RunningNode, watcher: Prometheus
) -> None:
    """It runs for 50 ms each second. The rule tests show from which rate on `YrnodeLoopSlow` fires."""
    pids = node.pids()
    for _ in range(6):
        node.process.send_signal(signal.SIGSTOP)
        time.sleep(1)
        node.process.send_signal(signal.SIGCONT)
        time.sleep(0.05)
    assert node.status()["ready"]
    assert node.pids() == pids
    for series in ("count", "bucket"):
        query = f'rate(yrnode_reconcile_duration_seconds_{series}{{node="n0"}}[5m]) > 0'
        node.wait(query, lambda query=query: watcher.query(query))


def run_drill(node: RunningNode, *words: str, restarted: list[str], unit: str) -> None:
    """The drill must pass, and count as one recovery of `unit`, a group or a component, but as no failure."""
    phases = ("detected", *(GROUP_PHASES if unit in ("serve", "cache") else COMPONENT_PHASES))
    failures = {name: component["last_failure"] for name, component in node.wait_ready()["components"].items()}
    before = read_recoveries(node)
    done = node.cli("drill", *words, "--yes", "--timeout", "90s", "-o", "json")
    result = json.loads(done.stdout)
    assert (done.returncode, result["passed"], result["restarted"]) == (0, True, restarted), result
    assert 0 <= result["detected_ms"] <= result["recovered_ms"]

    def list_increases(series: str) -> list[float]:
        now = read_recoveries(node)
        return [now.get(key, 0) - before.get(key, 0) for key in ((unit, phase, series) for phase in phases)]

    node.wait("every phase", lambda: list_increases("count") == [1] * len(phases))
    took = list_increases("sum")
    assert took == sorted(took)
    assert took[-1] <= result["recovered_ms"] / 1000 + 2
    status = node.status()
    assert status["groups"]["serve"]["failures"] == 0
    assert {name: component["last_failure"] for name, component in status["components"].items()} == failures


def read_recoveries(node: RunningNode) -> dict[tuple[str, str, str], float]:
    """Return the histogram's values by group or component, phase, and series, such as `count`."""
    return {
        (s.labels["group"] or s.labels["component"], s.labels["phase"], s.name.rpartition("_")[2]): s.value
        for family in text_string_to_metric_families(node.get("/metrics")[1])
        if family.name == "yrnode_recovery_seconds"
        for s in family.samples
    }


def test_drills_kill_a_rank_and_the_third_fires_an_alert(node: RunningNode, watcher: Prometheus) -> None:
    for _ in range(3):
        assert LASTING not in watcher.names()
        run_drill(node, "kill", "rank/serve/0", restarted=["rank/serve/0", "rank/serve/1"], unit="serve")
    watcher.wait(LASTING, component="rank/serve/0")
    watcher.wait_quiet(LASTING)


def test_a_drill_freezes_the_worker_which_restarts_alone(node: RunningNode) -> None:
    run_drill(node, "freeze", "worker", restarted=["worker"], unit="worker")


def test_a_drill_empties_etcd_and_only_the_cache_restarts_with_it(node: RunningNode) -> None:
    run_drill(node, "etcd-empty", restarted=["etcd", "coordinator", "worker"], unit="cache")
    assert "etcd" in node.get_restart_cause("cache")
    assert node.component("worker")["checks"]["registration"]["status"] == "ok"
    assert node.cli("verify").returncode == 0


def test_a_drill_that_does_not_fit_is_rejected(node: RunningNode) -> None:
    for words in (("hang", "etcd"), ("etcd-empty", "worker"), ("kill", "nothing"), ("explode", "etcd"), ("kill",)):
        done = node.cli("drill", *words)
        assert done.returncode == 2, done
        assert len(done.stderr.strip().splitlines()) == 1
    assert node.status()["ready"]


def test_a_killed_daemon_that_is_not_restarted_is_reported(node: RunningNode) -> None:
    before = node.pids()
    done = node.cli("drill", "daemon-kill", "--yes", "--reason", "a test", "--timeout", "2s", "-o", "json")
    result = json.loads(done.stdout)
    assert not result["passed"]
    assert "yrnode" in result["reason"]
    assert node.process.wait(scale(30)) == -signal.SIGKILL
    node.start()
    node.wait_ready()
    assert node.pids() == before
    (message,) = [e["message"] for e in node.events() if e["type"] == "drill" and e["target"] == "yrnode"]
    assert "daemon-kill" in message
    assert message.endswith(": a test")


def test_yrnode_can_stop_during_an_etcd_drill_and_starts_completely_again(node: RunningNode) -> None:
    with ThreadPoolExecutor(1) as pool:
        drilling = pool.submit(node.cli, "drill", "etcd-down", "--yes", "--timeout", "20s", timeout=60)
        node.wait("etcd away", lambda: node.component("etcd").get("state") == "stopped")
        # Any request saves all of them.
        assert node.cli("restart", "rank/serve/0", "--yes").returncode == 0
        assert "etcd" not in json.loads((node.home / "operator-requests.json").read_text())["stopped_components"]
        assert json.loads(node.cli("stop", "etcd", "--dry-run", "-o", "json").stdout)["components"] == ["etcd"]
        assert node.stop(60) == 0
        assert drilling.result().returncode == 1
    assert node.left() == []
    node.start()
    node.wait_ready()
