"""What every node shows when a cache worker fails."""

from __future__ import annotations

import os
import secrets
import shutil
import signal

import pytest

from tests.incidents.lab import DECODE, WORKERS, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import ETCD_PORT, ETCD_URL, NODES, Settings
from tests.support.etcd import encoded, post
from tests.support.netns import address
from tests.support.ring import ACTIVE, encode_topology

pytestmark = pytest.mark.heavy
SETTINGS = Settings({("checks", "worker.ring"): {"failures": 5}}, cache=True)
WORKER = "worker on n2"
KEEP_BLOCKS = {
    "groups.prefill.args.fake-block-bytes": 262144,
    "groups.decode.args.fake-block-bytes": 262144,
    "groups.decode.nodes.n2.args": {"fake-keep-read": True},
}


@row("the worker exits or hangs")
@pytest.mark.parametrize(("number", "kind"), [(signal.SIGKILL, "killed"), (signal.SIGSTOP, "hung")])
def test_a_failed_worker(lab: ObservedMachines, number: int, kind: str) -> None:
    with lab.hold_starts("dscli"):
        lab["n2"].send_signal("worker", number)
        lab.expect("serving", Incident(kind, WORKER, WORKER))
    lab.expect_recovery("n2 worker")
    if kind == "hung":
        stops = [event for event in lab["n2"].find_events("stopping") if event["target"] == "worker"]
        assert "state T" in stops[-1]["detail"]


@row("a socket file of the worker was removed, so new clients get no shared memory")
def test_removed_sockets(lab: ObservedMachines) -> None:
    with lab.hold_starts("dscli"):
        shutil.rmtree(lab["n1"].root / "run/worker")
        lab.expect("serving", Incident("check-failed", "worker on n1", "worker on n1", text="socket"))
    lab.expect_recovery("n1 worker")


@row("the worker of another node hangs, and its keys fail")
def test_a_frozen_worker_without_its_daemon(lab: ObservedMachines) -> None:
    pid = lab["n1"].pids()["worker"]
    lab["n1"].kill()
    os.kill(pid, signal.SIGSTOP)
    lab.expect("unknown", Problem("check-warning", "worker on n0", text="n1"), on=("n0", "n2"))
    with lab.hold_starts("dscli"):
        lab["n1"].start()
        lab.expect("serving", Incident("hung", "worker on n1", "worker on n1"))
    lab.expect_recovery("n1 worker")


@row("a worker is missing in the ring")
def test_a_lost_ring(lab: ObservedMachines) -> None:
    with lab.hold_starts("dscli"), lab["n0"].namespace.entered():
        # The installed worker ignores the topology of later versions, so it does not repair it.
        topology = encode_topology({f"{address(i)}:{ETCD_PORT + 2}": ACTIVE for i in (0, 1)})
        post(ETCD_URL, "kv/put", {"key": encoded("/datasystem/topology/"), "value": encoded(topology)})
        lab.expect("serving", Incident("ring-lost", WORKER, "cache"))
    lab.expect_recovery(*WORKERS)


@row("ranks still use memory of the dead worker, and there is not enough for a new one", changes=KEEP_BLOCKS)
def test_retained_memory(lab: ObservedMachines) -> None:
    prompt = " ".join(secrets.token_hex(3) for _ in range(800))
    for name in NODES:
        lab[name].complete(prompt)
    lab["n2"].set_free_memory(255)
    lab["n2"].send_signal("worker")
    lab.expect("not-serving", Incident("insufficient-memory", WORKER, f"decode, {WORKER}"))
    lab["n2"].set_free_memory()
    lab.expect_recovery("n2 worker", *DECODE)
