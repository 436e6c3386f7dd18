"""One node with a real etcd, a real datasystem worker and two ranks of the fake vLLM."""

from __future__ import annotations

import json
import os
import signal
import socket
import ssl
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import DEFAULT_SECURITY, node_file
from tests.support.etcd import encoded, post
from tests.support.node import BIN, CACHE_COMPONENTS, HAS_COORDINATOR, RunningNode, yrnode
from tests.support.prometheus import expressions, unknown
from tests.support.revisions import read_file
from tests.support.waiting import scale
from yrnode.process import process_table


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    if not (BIN / "dscli").exists():
        pytest.skip("no dscli beside this Python (no datasystem wheel for it)")
    with yrnode(node_file(cache=True).changed(DEFAULT_SECURITY), ready=True) as node:
        yield node


def find_first_event(node: RunningNode, target: str, event: str) -> int:
    return node.wait_for_event(target, event)["seq"]


def kill_and_recover(node: RunningNode, name: str, pid: int) -> None:
    """Kill a process, and wait until the node is ready again. The cause must be an exit, not a failed check."""
    generation = node.component(name)["generation"]
    last = node.events()[-1]["seq"]
    os.kill(pid, signal.SIGKILL)
    node.wait_for_event(name, "stopping", last)
    # A rank that loses its peer may exit before the peer's own loss is noticed.
    reasons = {event["reason"] for event in node.events() if event["seq"] > last and event["type"] == "stopping"}
    assert reasons - {"group"} <= {"killed", "exited"}
    node.wait(
        f"{name} ready again",
        lambda: (s := node.status())["ready"] and s["components"][name]["generation"] > generation,
    )


def test_each_tier_starts_when_the_one_below_is_ready(node: RunningNode) -> None:
    assert find_first_event(node, "etcd", "ready") < find_first_event(node, "worker", "starting")
    if HAS_COORDINATOR:
        assert find_first_event(node, "coordinator", "starting") < find_first_event(node, "worker", "starting")
    assert find_first_event(node, "worker", "ready") < find_first_event(node, "rank/serve/0", "starting")
    assert find_first_event(node, "rank/serve/1", "ready") < find_first_event(node, "yrnode", "node-ready")
    checks = node.component("worker")["checks"]
    assert {
        checks[name]["status"] for name in ("registration", "coordinator" if HAS_COORDINATOR else "ring", "kv")
    } == {"ok"}


def test_probes_metrics_status_and_logs(node: RunningNode) -> None:
    assert node.get("/livez")[0] == node.get("/readyz")[0] == 200
    metrics = node.get("/metrics")[1]
    assert 'yrnode_component_ready{component="rank/serve/1",node="n0",tier="engine"} 1.0' in metrics
    status = json.loads(node.cli("status", "-o", "json").stdout)
    assert status["ready"]
    assert set(status["components"]) == {"etcd", *CACHE_COMPONENTS, "rank/serve/0", "rank/serve/1"}
    assert "application startup complete" in node.cli("logs", "rank/serve/0").stdout.lower()


def test_alerts_and_dashboard_use_only_existing_metrics(node: RunningNode) -> None:
    page = node.get("/metrics")[1]
    assert {e: found for e in expressions() if (found := unknown(e, page))} == {}


def test_etcd_serves_only_clients_with_the_certificate_of_the_node(node: RunningNode) -> None:
    url = f"https://127.0.0.1:{read_file(node)['etcd']['client_port']}"
    certs = node.home / "certs"
    context = ssl.create_default_context(cafile=certs / "ca.crt")
    request = (url, "kv/range", {"key": encoded("a")}, scale(5), context)
    with pytest.raises(OSError, match=r"(?i)certificate|EOF|reset|pipe"):
        post(*request)
    context.load_cert_chain(certs / "node.crt", certs / "node.key")
    assert post(*request)["header"]


def test_the_second_identical_prompt_hits_the_external_cache(node: RunningNode) -> None:
    done = node.cli("verify", "-o", "json")
    report = json.loads(done.stdout)
    assert done.returncode == 0, report
    assert report["completion"]
    hits = [report["ranks"][f"rank/serve/{n}"]["external_hits"] for n in (0, 1)]
    assert min(hits) > 0, "each rank found what the other had stored"
    assert report["external_cache_hits"] == sum(hits)


def test_a_killed_etcd_restarts_alone_and_keeps_its_data(node: RunningNode) -> None:
    before = node.pids()
    kill_and_recover(node, "etcd", before["etcd"])
    after = node.pids()
    assert after["etcd"] != before["etcd"]
    assert {k: v for k, v in after.items() if k != "etcd"} == {k: v for k, v in before.items() if k != "etcd"}
    assert "SIGKILL" in next(e for e in node.events() if e["target"] == "etcd" and e["type"] == "stopping")["message"]
    node.wait("the worker's key", lambda: node.component("worker")["checks"]["registration"]["status"] == "ok", 30)


def test_a_killed_worker_restarts_alone(node: RunningNode) -> None:
    before = node.pids()
    kill_and_recover(node, "worker", before["worker"])
    after = node.pids()
    assert after["worker"] != before["worker"]
    assert [after[k] for k in ("etcd", "rank/serve/0", "rank/serve/1")] == [
        before[k] for k in ("etcd", "rank/serve/0", "rank/serve/1")
    ]
    failure = node.component("worker")["last_failure"]
    assert (failure["reason"], "SIGKILL" in failure["message"]) == ("killed", True)


def test_a_killed_rank_restarts_its_group_once(node: RunningNode) -> None:
    before, n = node.pids(), node.status()["groups"]["serve"]["generation"]
    kill_and_recover(node, "rank/serve/0", before["rank/serve/0"])
    after = node.pids()
    assert node.status()["groups"]["serve"]["generation"] == n + 1
    assert (after["etcd"], after["worker"]) == (before["etcd"], before["worker"])
    assert after["rank/serve/1"] != before["rank/serve/1"]
    assert "rank/serve/0" in node.get_restart_cause()
    # the engine of a killed API server keeps running, and has to be ended before the restart
    children = [
        p for p in process_table.list_processes() if p.session_id == before["rank/serve/0"] and p.state not in "ZX"
    ]
    assert children == []


def test_a_dead_engine_core_restarts_the_group(node: RunningNode) -> None:
    leader = node.pids()["rank/serve/1"]
    core = next(p.pid for p in process_table.list_processes() if p.session_id == leader and "EngineCor" in p.comm)
    n = node.status()["groups"]["serve"]["generation"]
    kill_and_recover(node, "rank/serve/1", core)
    assert node.status()["groups"]["serve"]["generation"] == n + 1


def test_an_operator_stops_and_starts_a_group(node: RunningNode) -> None:
    before = node.pids()
    done = node.cli("stop", "serve", "--yes")
    assert done.returncode == 0, done.stderr
    node.wait("ranks stopped", lambda: node.component("rank/serve/0")["state"] == "stopped")
    assert node.component("etcd")["pid"] == before["etcd"]
    assert node.get("/readyz")[0] in (200, 503)
    assert node.cli("start", "rank/serve/1", "--yes").returncode == 0
    node.wait_ready()
    after = node.pids()
    assert after["rank/serve/0"] != before["rank/serve/0"]
    assert after["worker"] == before["worker"]


def test_restart_local_stops_and_starts_the_tiers_in_order(node: RunningNode) -> None:
    before, last = node.pids(), node.events()[-1]["seq"]
    assert node.cli("restart", "local", "--yes").returncode == 0
    node.wait("new etcd", lambda: node.pids()["etcd"] not in (None, before["etcd"]))
    node.wait_ready()
    after = node.pids()
    assert not set(after.values()) & set(before.values())
    events = [(e["target"], e["type"]) for e in node.events() if e["seq"] > last]
    assert events.index(("rank/serve/0", "stopped")) < events.index(("worker", "stopping"))
    assert events.index(("worker", "stopped")) < events.index(("etcd", "stopping"))


def test_unknown_names_are_rejected_with_the_known_ones(node: RunningNode) -> None:
    for words in (("restart", "nothing", "--yes"), ("logs", "nothing")):
        done = node.cli(*words)
        assert done.returncode == 2
        assert len(done.stderr.strip().splitlines()) == 1
        assert "rank/serve/0" in done.stderr


def test_a_second_daemon_is_rejected(node: RunningNode) -> None:
    done = node.cli("run")
    assert done.returncode == 2
    assert len(done.stderr.strip().splitlines()) == 1
    assert str(node.process.pid) in done.stderr or "in use" in done.stderr


def test_a_stop_leaves_no_processes_sockets_or_ports(node: RunningNode) -> None:
    status = node.status()
    pids = node.pids()
    assert node.stop() == 0
    assert node.left() == []
    assert not any(os.path.exists(f"/proc/{pid}") for pid in pids.values())
    assert [p for p in node.dir.rglob("*") if p.is_socket()] == []
    file = read_file(node)
    # The first port is that of etcd's clients, and the last that of the second rank.
    for port in range(file["etcd"]["client_port"], file["groups"]["serve"]["port"] + 2):
        socket.create_server(("127.0.0.1", port)).close()
    assert status["cluster"] == file["cluster"]
    lines = node.output.read_text().splitlines()
    stopped = [line.split()[2] for line in lines if " stopped (generation " in line]
    order = [*reversed(CACHE_COMPONENTS), "etcd"]
    assert stopped[-len(order) :] == order
