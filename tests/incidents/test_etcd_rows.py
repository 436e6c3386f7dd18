"""What every node shows when the only etcd fails. Without it, the other nodes cannot read the cause."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import psutil
import pytest

from tests.incidents.lab import DECODE, WORKERS, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import ETCD_URL, NODES, Settings
from tests.support.etcd import encoded, post
from tests.support.etcd_restore import copy_store, put_back
from tests.support.keys import stored
from tests.support.prometheus import Prometheus

# The tests with `cache` also show whether the workers restart.
SETTINGS = Settings(changes={"etcd.args": {"quota-backend-bytes": 16777216, "snapshot-count": 10}})
ETCD = "etcd on n0"


def expect_outage(lab: ObservedMachines, incident: Incident) -> None:
    lab.expect("unknown", incident, on=("n0",))
    lab.expect("unknown", Problem("etcd-unavailable"), on=("n1", "n2"))


@row("etcd, or one of its members, exits or hangs", cache=True)
@pytest.mark.parametrize(("number", "kind"), [(signal.SIGKILL, "killed"), (signal.SIGSTOP, "hung")])
def test_a_failed_etcd(lab: ObservedMachines, number: int, kind: str) -> None:
    with lab.hold_starts("etcd"):
        lab["n0"].send_signal("etcd", number)
        expect_outage(lab, Incident(kind, ETCD, ETCD))
    lab.expect_recovery("n0 etcd")


@row("etcd rejects writes (database full)", cache=True)
def test_a_full_database(lab: ObservedMachines, alerts: Prometheus) -> None:
    value = {"key": encoded("/fill"), "value": encoded(os.urandom(500_000))}
    with lab["n0"].namespace.entered(), pytest.raises(OSError, match="database space exceeded"):
        lab.wait("a full database", lambda: not post(ETCD_URL, "kv/put", value))
    lab.expect("serving", Problem("etcd-full", action_needed=True))
    alerts.wait("YrnodeEtcdRejectsWrites", node="n0")
    alerts.wait("YrnodeEtcdNearlyFull", component="etcd")
    lab.run_advice("n1", "etcdctl")
    lab.expect_recovery()
    alerts.wait_quiet()


@row("etcd was restored from an older backup", cache=True)
def test_an_older_backup(lab: ObservedMachines, tmp_path: Path) -> None:
    with lab["n0"].namespace.entered():
        copy_store(lab["n0"], tmp_path / "backup")
        for _ in range(100):
            post(ETCD_URL, "kv/put", {"key": encoded("/newer"), "value": encoded("x")})
    lab.run("n1", "restart", "decode")
    lab.expect_recovery(*DECODE)
    lab.begin_test()

    def list_events(type: str) -> list[dict]:
        return [event for name in NODES for event in lab[name].find_events(type)]

    generation = lab.get_running_generation("decode")
    lab.run("n1", "pause", "decode")
    with lab["n0"].namespace.entered():
        newest = stored(lab["n0"], "decode")
        put_back(lab["n0"], tmp_path / "backup")
        assert "revision" in lab.wait("the report", lambda: list_events("etcd-data-lost"))[0]["detail"]
        lab.wait("etcd", lambda: lab["n0"].component("etcd")["state"] == "ready")
        lab.wait("the record", lambda: stored(lab["n0"], "decode") == newest)
    restored = lab.wait(
        "its event", lambda: [e for e in list_events("group-record-restored") if e["target"] == "decode"]
    )
    assert f"generation {generation - 1}" in restored[0]["detail"]
    assert lab["n2"].status()["operator_requests"]["decode"]["paused"]
    lab["n2"].wait_for_etcd()
    lab.run("n2", "resume", "decode")
    lab.expect_recovery("n0 etcd")
    with lab["n1"].namespace.entered():
        # A ready worker serves no keys for some seconds while it registers again.
        lab.wait("cache hits", lambda: lab["n1"].cli("verify").returncode == 0)


@row("the data of a single etcd is lost", cache=True)
def test_lost_data(lab: ObservedMachines) -> None:
    cache, decode = map(lab.get_running_generation, ("cache", "decode"))
    lab.run("n0", "stop", "etcd")
    lab.wait("its stop", lambda: lab["n0"].component("etcd")["state"] == "stopped")
    shutil.rmtree(lab["n0"].home / "etcd")
    with lab.hold_starts("dscli"):
        lab.run("n0", "start", "etcd")
        lab.expect("serving", Incident("etcd-data-lost", "", "cache"))
    lab.expect_recovery("n0 etcd", "n0 coordinator", *WORKERS)
    assert (lab.get_running_generation("cache"), lab.get_running_generation("decode")) == (cache + 1, decode)


@row("the machine of the only member is dead", cache=True)
def test_a_dead_machine(lab: ObservedMachines) -> None:
    """The last test with workers, because etcd stays on n1."""
    survivors = ("n1", "n2")
    before = lab.pids()

    def run_advice(name: str, command: str) -> None:
        lab.wait(command, lambda: f"yrnode {command}" in lab[name].cli("status").stdout, lab.timeout_s)
        lab.run(name, *command.split())

    lab.power_off("n0")
    run_advice("n1", "recover-etcd --confirm-off")
    run_advice("n2", "recover-etcd --follow n1")

    def has_new_worker(name: str) -> bool:
        worker = lab[name].component("worker")
        return worker["state"] == "ready" and worker["pid"] != before[f"{name} worker"]

    lab.wait("new workers", lambda: all(map(has_new_worker, survivors)), lab.timeout_s)
    assert lab.pids("rank") == {name: before[name] for name in DECODE}
    lab["n1"].complete("served meanwhile")
    lab.power_on("n0")
    run_advice("n0", "recover-etcd --follow n1")
    lab.run("n0", "start", "n0")
    lab.wait_ready(lab.timeout_s)
    assert list(lab.pids("etcd")) == ["n1 etcd"]


@row("etcd is unreachable or slow")
def test_a_rank_that_is_killed_during_an_outage_is_one_incident(lab: ObservedMachines, alerts: Prometheus) -> None:
    lab.run("n0", "stop", "etcd")
    lab.expect("unknown", Problem("etcd-unavailable"))
    alerts.wait("YrnodeEtcdUnavailable", node="n1")
    assert lab["n1"].status()["peers"]["n0"]["up"] is None
    before, generation = lab["n1"].pids(), lab.get_running_generation("decode")
    with lab.hold_starts("vllm"):
        lab["n2"].send_signal("rank/decode/1")
        lab.wait("its end", lambda: lab["n2"].component("rank/decode/1")["state"] == "stopped")
        time.sleep(2)  # ends that are closer together would both be named
        assert lab["n1"].pids() == before
        (awaited,) = lab["n2"].component("rank/decode/1")["waiting_for"]
        assert "etcd" in awaited
        etcd = lab["n2"].status()["etcd"]
        assert etcd["postponed_since"] == etcd["since"]
        assert any(line.startswith("decode: restart postponed") for line in etcd["postponed"])
        with lab["n1"].send_request("the next step fails without the other rank"):
            (victim,) = lab.wait("the end of the other rank", lambda: lab["n1"].status()["incidents"])
        assert victim["certainty"] == "unknown"
        lab.run("n0", "start", "etcd")
        lab.expect("not-serving", Incident("killed", "rank/decode/1 on n2", "decode"))
    lab.expect_recovery("n0 etcd", *DECODE)
    assert lab.get_running_generation("decode") == generation + 1
    assert lab["n2"].status()["etcd"]["postponed"] == []
    alerts.wait_quiet()


@row("the data is locked or read-only")
def test_read_only_data(lab: ObservedMachines) -> None:
    assert lab["n0"].process is not None
    path, inside = lab["n0"].home / "etcd/member/snap", ("nsenter", "--mount", f"--target={lab['n0'].process.pid}")
    subprocess.run([*inside, "mount", "-o", "bind,ro", path, path], check=True)
    lab["n0"].send_signal("etcd")
    expect_outage(
        lab, Incident("killed", ETCD, ETCD, "leftovers on n0", action_needed=True, text=str(path.parents[1]))
    )
    subprocess.run([*inside, "umount", path], check=True)
    lab.expect_recovery("n0 etcd")


@row("the data is damaged")
def test_damaged_data(lab: ObservedMachines, alerts: Prometheus) -> None:
    data, etcd = lab["n0"].home / "etcd", lab["n0"].component("etcd")

    def read_snapshots() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in data.rglob("*.snap")}

    lab.wait("a snapshot", lambda: list(data.rglob("*.snap")))
    # Otherwise a write of a daemon could cause another snapshot.
    lab["n0"].send_signal("etcd", signal.SIGSTOP)
    lab.wait("a frozen etcd", lambda: psutil.Process(etcd["pid"]).status() == psutil.STATUS_STOPPED)
    snapshots = read_snapshots()
    (data / "member/snap/db").unlink()
    lab["n0"].send_signal("etcd")
    lab.wait("the last attempt", lambda: lab["n0"].component("etcd")["state"] == "failed")
    expect_outage(lab, Incident("killed", ETCD, ETCD, "data-corrupted on n0", action_needed=True, text=str(data)))
    alerts.wait("YrnodeComponentFailed", component="etcd", reason="data-corrupted")
    alerts.wait("YrnodeNodeNotReady", node="n0")
    failed = lab["n0"].component("etcd")
    assert (failed["state"], failed["generation"]) == ("failed", etcd["generation"] + 3)
    assert all(part in failed["reason"] for part in ("snapshot", str(data), "yrnode restart etcd"))
    assert read_snapshots() == snapshots
    assert [path for path in data.parent.glob("etcd*") if path.is_dir()] == [data]
    data.rename(data.with_name("damaged"))
    lab.run_advice("n0", "yrnode restart")
    lab.wait("the report", lambda: any(lab[name].find_events("etcd-data-lost") for name in NODES))
    lab.expect_recovery("n0 etcd")
