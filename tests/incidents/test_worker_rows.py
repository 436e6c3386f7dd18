"""What every node shows when a cache worker fails, or when a problem of the host reaches it."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import time

import pytest

from tests.incidents.lab import ALL_DECODE, ONE_MACHINE, WORKERS, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import ETCD_PORT, ETCD_URL, RANK_PORT, Settings
from tests.support.etcd import encoded, post
from tests.support.netns import address
from tests.support.ring import ACTIVE, encode_topology

SETTINGS = Settings({("checks", "worker.ring"): {"failures": 5}})
WORKER = "worker on n0"
KEEP_BLOCKS = {
    "groups.prefill.args.fake-block-bytes": 262144,
    "groups.decode.args.fake-block-bytes": 262144,
    "groups.decode.args.fake-keep-read": True,
}
SHORT_LEASE = {"datasystem.node_timeout": "5s", "datasystem.node_dead_timeout": "10s"}
ONE_WORKER = {**ONE_MACHINE, "changes": KEEP_BLOCKS | SHORT_LEASE}
THREE_WORKERS = {"cache": True, "log_mount": True}


@row("ranks still use memory of the dead worker, and there is not enough for a new one", **ONE_WORKER)
def test_retained_memory(lab: ObservedMachines) -> None:
    """All ranks have used its memory. Only those of decode keep their blocks."""
    prompt = " ".join(secrets.token_hex(3) for _ in range(800))
    for port in range(RANK_PORT, RANK_PORT + 3):
        lab["n0"].complete(prompt, port)
    lab["n0"].set_free_memory(255)
    lab["n0"].send_signal("worker")
    lab.expect("not-serving", Incident("insufficient-memory", WORKER, f"decode, {WORKER}"))
    lab["n0"].set_free_memory()
    lab.expect_recovery("n0 worker", *ALL_DECODE)


@row("the worker exits or hangs", **ONE_WORKER)
@pytest.mark.parametrize(("number", "kind"), [(signal.SIGKILL, "killed"), (signal.SIGSTOP, "hung")])
def test_a_failed_worker(lab: ObservedMachines, number: int, kind: str) -> None:
    with lab.hold_starts("dscli"):
        lab["n0"].send_signal("worker", number)
        lab.expect("serving", Incident(kind, WORKER, WORKER))
    lab.expect_recovery("n0 worker")
    if kind == "hung":
        stops = [event for event in lab["n0"].find_events("stopping") if event["target"] == "worker"]
        assert "state T" in stops[-1]["detail"]


@row("a socket file of the worker was removed, so new clients get no shared memory", **ONE_WORKER)
def test_removed_sockets(lab: ObservedMachines) -> None:
    with lab.hold_starts("dscli"):
        shutil.rmtree(lab["n0"].root / "run/worker")
        lab.expect("serving", Incident("check-failed", WORKER, WORKER, text="socket"))
    lab.expect_recovery("n0 worker")


@row("the environment has a proxy", **ONE_WORKER)
def test_a_proxy_that_does_not_exist(lab: ObservedMachines) -> None:
    lab["n0"].kill()
    lab["n0"].start(dict.fromkeys(("http_proxy", "https_proxy", "grpc_proxy"), "http://127.0.0.1:9"))
    lab.expect("serving")
    for component in ("worker", "router"):
        lab.run("n0", "restart", component)
    lab.expect_recovery("n0 worker", "n0 router")


@row("the machine was suspended, or its clock was changed", **THREE_WORKERS)
def test_a_suspended_machine(lab: ObservedMachines) -> None:
    node = lab["n2"]
    assert node.process is not None
    node.process.send_signal(signal.SIGSTOP)
    node.signal_components(signal.SIGSTOP)
    time.sleep(8)  # the length of the fault
    node.signal_components(signal.SIGCONT)
    node.process.send_signal(signal.SIGCONT)
    lab.wait("the report", lambda: node.find_events("clock-changed"))
    lab.expect_recovery()


@row("a mount does not answer", **THREE_WORKERS)
def test_a_frozen_mount(lab: ObservedMachines) -> None:
    assert lab.log_mount is not None
    with lab.log_mount.frozen():
        lab.expect("serving", Problem("mount-unresponsive", "n2", action_needed=True, text=str(lab.log_mount.path)))
    lab.expect_recovery()


@row("the worker of another node hangs, and its keys fail", **THREE_WORKERS)
def test_a_frozen_worker_without_its_daemon(lab: ObservedMachines) -> None:
    pid = lab["n1"].pids()["worker"]
    lab["n1"].kill()
    os.kill(pid, signal.SIGSTOP)
    lab.expect("unknown", Problem("check-warning", "worker on n0", text="n1"), on=("n0", "n2"))
    with lab.hold_starts("dscli"):
        lab["n1"].start()
        lab.expect("serving", Incident("hung", "worker on n1", "worker on n1"))
    lab.expect_recovery("n1 worker")


@row("a worker is missing in the ring", cache=True, datasystem_0_8=True)
def test_a_lost_ring(lab: ObservedMachines) -> None:
    with lab.hold_starts("dscli"), lab["n0"].namespace.entered():
        # The installed worker ignores the topology of later versions, so it does not repair it.
        topology = encode_topology({f"{address(i)}:{ETCD_PORT + 2}": ACTIVE for i in (0, 1)})
        post(ETCD_URL, "kv/put", {"key": encoded("/datasystem/topology/"), "value": encoded(topology)})
        lab.expect("serving", Incident("ring-lost", "worker on n2", "cache"))
    lab.expect_recovery(*WORKERS)
