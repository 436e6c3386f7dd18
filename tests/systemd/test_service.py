"""The unit on a real systemd: which processes start, stop and keep running."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator

import pytest

from tests.support import failing_daemon
from tests.support.cluster_file import ClusterFile, node_file
from tests.support.etcd import ETCD
from tests.systemd.systemd_host import UNIT, Service

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def installed() -> Iterator[Service]:
    service = Service(node_file(ranks=1, cache=True))
    try:
        # Short, but longer than a busy host delays a working main loop.
        service.drop_in("watchdog", "WatchdogSec=5s")
        yield service
    finally:
        service.close()


@pytest.fixture
def service(installed: Service) -> Service:
    """The service, active and ready, whatever the previous test did."""
    if installed.box.show("ActiveState") != "active":
        installed.box.systemctl("start", UNIT)
    installed.wait_ready()
    return installed


def test_systemd_accepts_every_line_of_the_unit(installed: Service) -> None:
    """It reports unknown settings on stderr, and in the journal when it loads the unit."""
    path = f"/etc/systemd/system/{UNIT}"
    assert installed.box.run("sh", "-c", f"systemd-analyze verify {path} 2>&1") == ""
    assert UNIT not in installed.box.run("journalctl", "_PID=1", "-p", "warning", "-q", check=False)


def test_the_unit_is_not_less_restricted_than_before(installed: Service) -> None:
    """The threshold is ten times the exposure level: 8.5 without any restriction of namespaces and system calls."""
    installed.box.run("systemd-analyze", "security", "--offline=no", "--threshold=65", UNIT)


def test_an_error_in_the_cluster_file_fails_the_start_until_it_is_corrected(installed: Service) -> None:
    good = installed.config.read_text()
    installed.config.write_text(str(ClusterFile.parse(good).changed({"no_such_key": 1})))
    try:
        installed.box.systemctl("start", UNIT, check=False)
        assert installed.box.show("ActiveState") in ("activating", "failed")
        assert "no_such_key" in installed.tail()
    finally:
        installed.config.write_text(good)
    installed.wait("start without a command", lambda: installed.box.show("ActiveState") == "active", 20)
    # The unit is active before the engines are ready.
    assert installed.get("/livez")[0] == 200
    assert not installed.status()["ready"]
    assert installed.box.show("StatusText").startswith("not ready: ")
    installed.wait_ready()
    ready = "ready: etcd, worker, rank/serve/0"
    installed.wait("status", lambda: installed.box.show("StatusText") == ready, 30)


def test_events_in_the_journal_have_fields(service: Service) -> None:
    found = service.box.journal("YRNODE_TARGET=rank/serve/0", "YRNODE_TYPE=ready")
    assert found
    entry, rank = found[-1], service.component("rank/serve/0")
    assert (entry["PRIORITY"], entry["SYSLOG_IDENTIFIER"], entry["YRNODE_REASON"]) == ("6", "yrnode", "ready")
    assert (entry["YRNODE_INSTANCE"], entry["YRNODE_GENERATION"]) == (rank["instance"], "1")
    assert entry["MESSAGE"].startswith("rank/serve/0 ready")
    # They are not written to stderr as well.
    assert not [e for e in service.box.journal("_TRANSPORT=stdout") if "rank/serve/0" in e["MESSAGE"]]


@pytest.mark.parametrize(
    ("what", "fate"),
    [
        (["restart", UNIT], ""),
        pytest.param(["try-restart", UNIT], "", marks=pytest.mark.slow),
        (["kill", "--kill-whom=main", UNIT], ""),
        (["kill", "--kill-whom=main", "--signal=KILL", UNIT], "signal"),
    ],
    ids=["restart", "try-restart", "kill by hand", "kill -9"],
)
def test_the_daemon_restarts_alone(service: Service, what: list[str], fate: str | None) -> None:
    main, children = service.main(), service.children()
    generation = service.status()["groups"]["serve"]["generation"]
    assert len(children) >= 4, "etcd, worker, and an engine with its core"
    with service.under_requests() as answers:
        service.box.systemctl(*what)
        service.wait_new_main(main)
        asked = len(answers)
        service.wait("further answers", lambda: len(answers) > asked + 5, 20)
    assert set(answers) == {"ok"}
    assert service.children() == children
    assert service.status()["groups"]["serve"]["generation"] == generation
    if fate:
        assert f"result '{fate}'" in service.tail()


def test_a_hanging_daemon_is_restarted_by_the_watchdog(service: Service) -> None:
    main, children = service.main(), service.children()
    with service.under_requests() as answers:
        service.box.run("kill", "-STOP", str(main))
        service.wait_new_main(main, 30)
    assert set(answers) == {"ok"}
    assert service.children() == children
    assert any("Watchdog timeout" in e["MESSAGE"] for e in service.box.journal())


@pytest.mark.slow
def test_the_journal_shows_where_the_main_loop_hangs(service: Service) -> None:
    """The process and its other threads work. Only the main loop resets the watchdog."""
    argv = f"{sys.executable} {failing_daemon.__file__} run --config {service.config}"
    service.drop_in("zz-failing", f"ExecStart=\nExecStart={argv}")
    old = service.main()
    service.box.systemctl("restart", UNIT)
    main, children = service.wait_new_main(old), service.children()
    service.drop_in("zz-failing", "")
    os.mkfifo(pipe := service.config.with_name("fail-absent-nodes"))
    service.wait_new_main(main, 40)
    pipe.unlink()
    assert service.children() == children
    assert any("in read_bytes" in e["MESSAGE"] for e in service.box.journal(f"_PID={main}"))


def test_the_service_returns_after_its_control_group_is_killed(service: Service) -> None:
    service.box.write(f"/sys/fs/cgroup/system.slice/{UNIT}/cgroup.kill", "1")
    service.wait("the event", lambda: [e["type"] for e in service.events()].count("node-killed") == 1)
    assert service.wait_ready(120)["groups"]["serve"]["failures"] == 0


def test_stop_ends_everything_in_order(service: Service) -> None:
    service.box.systemctl("stop", UNIT)
    assert service.box.processes() == {}
    assert service.left() == []
    assert (service.box.show("Result"), service.box.show("ExecMainStatus")) == ("success", "0"), service.tail()
    assert order_of_stops(service) == ["rank/serve/0", "worker", "etcd"]


@pytest.mark.slow
def test_a_stop_during_a_restart_stops_everything(service: Service) -> None:
    """The stop is requested right after the daemon has read that systemd restarts it."""
    late = service.dir / "late"
    late.mkdir()
    wrapper = late / "systemctl"
    wrapper.write_text(
        f"""#!/bin/sh
PATH=/usr/bin:/bin
systemctl "$@"
mkdir {late}/done && systemctl --no-block stop {UNIT}
"""
    )
    wrapper.chmod(0o755)
    service.drop_in("late", f"Environment=PATH={late}:/usr/sbin:/usr/bin:/sbin:/bin:{ETCD.parent}")
    (late / "done").mkdir()
    service.box.systemctl("restart", UNIT)
    service.wait_ready()
    (late / "done").rmdir()
    service.box.systemctl("restart", UNIT, check=False)
    service.wait("stop", lambda: service.box.show("ActiveState") == "inactive", 60)
    assert "changed to stop" in service.tail()
    assert service.box.processes() == {}
    assert order_of_stops(service) == ["rank/serve/0", "worker", "etcd"]


@pytest.mark.slow
def test_a_stop_may_take_as_long_as_the_components_need(service: Service) -> None:
    """etcd is stopped and killed after its grace time, which is longer than TimeoutStopSec of the unit."""
    service.drop_in("short", "TimeoutStopSec=3s")
    service.box.run("kill", "-STOP", str(service.pids()["etcd"]))
    began = time.monotonic()
    service.box.systemctl("stop", UNIT)
    assert time.monotonic() - began > 8
    assert service.box.processes() == {}
    assert service.box.show("Result") == "success"
    assert order_of_stops(service)[-1] == "etcd"


def order_of_stops(service: Service) -> list[str]:
    """The components in the order in which they stopped at the last shutdown."""
    lines = (service.dir / "state/events.jsonl").read_text().splitlines()
    events = [json.loads(line) for line in lines]
    closing = max(i for i, e in enumerate(events) if e["type"] == "shutting-down")
    return [e["target"] for e in events[closing:] if e["type"] == "stopped"]


def test_a_failed_task_restarts_the_daemon_alone(service: Service) -> None:
    argv = f"{sys.executable} {failing_daemon.__file__} run --config {service.config}"
    service.drop_in("zz-failing", f"ExecStart=\nExecStart={argv}")
    try:
        old = service.main()
        service.box.systemctl("restart", UNIT)
        failing, pids = service.wait_new_main(old), service.pids()
        service.config.with_name("fail-cluster-state").touch()
        service.wait_new_main(failing)
        assert service.pids() == pids
        assert any("status=75" in line["MESSAGE"] for line in service.box.journal())
    finally:
        service.drop_in("zz-failing", "")


@pytest.mark.slow
def test_a_shutdown_of_the_host_stops_components_in_order(service: Service) -> None:
    """The last test: it turns the host off."""
    service.box.close()
    assert order_of_stops(service) == ["rank/serve/0", "worker", "etcd"]
