"""What every node shows when a host or a daemon has a problem. test_worker_rows.py has those that reach a worker."""

from __future__ import annotations

import contextlib
import os
import socket
import sys

import pytest

from tests.incidents.lab import DECODE, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import ETCD_URL, RANK_PORT, Settings
from tests.support import failing_daemon
from tests.support.etcd import encoded, post
from tests.support.netns import NetNode, address, get_mac
from tests.support.prometheus import Prometheus
from tests.support.revisions import read_file
from tests.support.waiting import repeat_for
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S

pytestmark = pytest.mark.windows({"yrnode.node.coordination.address_monitor.PERIOD_S": 3.0})
SETTINGS = Settings(log_mount=True)
OTHERS = ("n0", "n1")
CULPRIT = "rank/decode/0 on n1"


@row("yrnode on a node exits")
def test_an_absent_daemon(lab: ObservedMachines, alerts: Prometheus) -> None:
    lab["n2"].kill()
    lab.expect("unknown", Problem("daemon-absent", "n2", action_needed=True), on=OTHERS)
    alerts.wait("YrnodeDown", node="n2")
    assert lab["n0"].status()["peers"]["n2"]["up"] is False
    for _ in repeat_for(2 * LEASE_TTL_S):
        assert lab["n1"].status()["groups"]["decode"]["state"] == "running"
    lab["n2"].start()
    lab.expect_recovery()
    alerts.wait_quiet()


@row("a needed port is in use, also by a client's connection")
def test_a_port_in_use(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"):
        lab["n1"].send_signal("rank/decode/0")
        lab.wait("the start", lambda: lab["n2"].component("rank/decode/1")["state"] == "starting")
        with lab["n2"].namespace.entered():
            listener = socket.create_server((address(2), RANK_PORT))
    with listener:
        pid = f"pid {os.getpid()}"
        lab.expect("not-serving", Incident("killed", CULPRIT, "decode", "port-in-use on n2", True, text=pid))
    lab.expect_recovery(*DECODE)


@row("a disk is full")
def test_a_full_disk(lab: ObservedMachines) -> None:
    ballast = lab["n2"].root / "log/ballast"
    with open(ballast, "wb") as file, pytest.raises(OSError, match="No space"):
        os.posix_fallocate(file.fileno(), 0, 1 << 30)
    lab.expect("serving", Problem("disk-full", "n2", action_needed=True, text=str(ballast.parent)))
    lab["n1"].send_signal("rank/decode/0")
    lab.expect("not-serving", Incident("killed", CULPRIT, "decode", "disk-full on n2", action_needed=True))
    ballast.unlink()
    lab.expect_recovery(*DECODE)


@row("a value in etcd is invalid")
def test_invalid_values(lab: ObservedMachines) -> None:
    for name in ("groups/decode/record", "groups/decode/phases/n2"):
        key = f"/yrnode/{lab['n0'].status()['cluster']}/{name}"
        with lab["n0"].namespace.entered():
            post(ETCD_URL, "kv/put", {"key": encoded(key), "value": encoded('{"generation": 1e999}')})
        lab.wait("the report", lambda key=key: key in lab["n2"].output.read_text())
    lab.expect_recovery()


@row("yrnode exits, is killed or is upgraded")
def test_an_incident_outlasts_the_daemon(lab: ObservedMachines) -> None:
    """After the tests that kill: the signal that ends an adopted process is not known."""
    with lab.hold_starts("vllm"):
        lab["n1"].send_signal("rank/decode/0")
        lab.expect("not-serving", Incident("killed", CULPRIT, "decode"))
        lab.wait(
            "the start", lambda: (rank := lab["n1"].component("rank/decode/0"))["state"] == "starting" and rank["pid"]
        )
        lab["n1"].kill()
        lab["n1"].start()
        lab.expect("not-serving", Incident("killed", CULPRIT, "decode"))
    lab.expect_recovery(*DECODE)


@row("an internal task fails")
def test_a_failed_task(lab: ObservedMachines) -> None:
    lab["n2"].kill()
    # The shell drops the path of the real yrnode.
    lab["n2"].start(prefix=("sh", "-c", f'exec {sys.executable} {failing_daemon.__file__} "$@"'))
    lab.expect("serving")
    (lab.dir / "fail-absent-nodes").touch()
    lab.expect("serving", Problem("internal-error", "n2", text="OverflowError"))
    # Otherwise it is shown for 5 min.
    lab["n2"].kill()
    lab["n2"].start()
    lab.expect_recovery()


@row("a second machine has the address or name of a node")
def test_a_duplicate_address(lab: ObservedMachines) -> None:
    file = read_file(lab["n2"])
    file = file.changed({"bin": {name: lab.dir / path for name, path in file["bin"].items()}})
    with contextlib.closing(NetNode(file, "n2")) as twin:
        twin.namespace = lab.switch.add_host("twin", address(2))
        twin.start()
        lab.expect("serving", Problem("node-conflict", "n2", action_needed=True, text=get_mac("twin")))
        assert not twin.left()
    lab.switch.cut("twin")
    lab.expect_recovery()
