"""A disk that fills up is one warning and then one problem, whose advice follows the error."""

import errno
import os
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.policy.incident_snapshots import add_health, cluster, fault, get_status, stopping
from tests.policy.snapshots import RANKS, view
from tests.support.waiting import until
from yrnode.config.load import parse_cluster_file
from yrnode.explain.incidents.low_resources import list_fullest_uses, mark_low
from yrnode.explain.incidents.node_health import build_health
from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.facts import MountOutage
from yrnode.model.incident import NodeTime, Problem
from yrnode.model.lifecycle import ComponentState
from yrnode.model.resources import Resource, ResourceUse
from yrnode.model.snapshot import NodeProblem
from yrnode.node.problems import report_problems
from yrnode.node.reporting import detectors
from yrnode.node.runner import directory_monitor
from yrnode.node.state import NodeState
from yrnode.programs.base.checks import disk as disk_checks
from yrnode.programs.base.checks import mount
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import FailureSummary

pytestmark = pytest.mark.virtual_time

GIB = 1024**3
CLUSTER = b"""
cluster: c
nodes: {a: {address: 192.0.2.1}}
groups: {g: {ranks: {a: 1}, model: m, port: 6600}}
"""


@pytest.mark.parametrize(
    ("used", "size", "is_low"), [(89, 100, False), (90, 100, True), (6900, 7000, False), (6951, 7000, True)]
)
def test_a_large_disk_warns_by_its_free_space(used, size, is_low):
    (use,) = mark_low([ResourceUse(Resource.DISK_SPACE, used * GIB, size * GIB, "/")], (), 1.0)
    assert (use.low_since is not None) is is_low


def test_each_disk_warns_and_the_metrics_have_the_fullest():
    uses = [ResourceUse(Resource.DISK_SPACE, used, 100, "/", instance=str(used)) for used in (95, 99, 10)]
    s = cluster(disk_uses=mark_low(uses, (), 1.0))
    assert len(detectors.detect_low_resources(s)) == 2
    assert [use.used for use in list_fullest_uses(s)] == [99]


async def test_three_directories_on_one_disk(tmp_path, monkeypatch):
    disk = SimpleNamespace(f_flag=0, f_frsize=GIB, f_blocks=100, f_bfree=50, f_bavail=50)
    vars(disk).update(f_files=10_000, f_ffree=9000, f_favail=9000)
    directories = SimpleNamespace(**{key: tmp_path / key for key in ("state_dir", "run_dir", "log_dir")})
    config = parse_cluster_file(CLUSTER, "c.yaml", Path("/")).cluster
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    monkeypatch.setattr(directory_monitor.layout, "get_node_directories", lambda *_: directories)
    monkeypatch.setattr(directory_monitor, "PERIOD_S", 0.02)
    monkeypatch.setattr(mount, "PING_PERIOD_S", 0.01)
    state = NodeState({})
    events = EventLog(None)

    def list_causes():
        low = detectors.detect_low_resources(state.create_snapshot(time.monotonic()))
        report_problems(state, events, "resources", low)
        return [problem.cause for problem in build_health(state.create_snapshot(time.monotonic())).problems]

    async def expect(free, failing_checks, *messages):
        disk.f_bfree = disk.f_bavail = free
        await until(lambda: sum(check.failing for check in state.node_checks.values()) == failing_checks)
        await until(lambda: [cause.message.partition("is ")[2] for cause in list_causes()] == list(messages))

    monitor = directory_monitor.DirectoryMonitor(lambda: config, state, events)
    try:
        await expect(2, 0, "running out of disk space")
        assert str(tmp_path) in list_causes()[0].detail
        await expect(0, 3, "full: 0.0 MB free")
        await expect(50, 0)
        disk.f_ffree = disk.f_favail = 500
        await expect(50, 0, "running out of inodes")
        disk.f_flag = os.ST_RDONLY
        await expect(50, 3, "on a read-only file system")
    finally:
        await monitor.close()


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO])
@pytest.mark.parametrize("is_reported", [True, False])
def test_failed_writes_are_left_to_the_problem_of_the_disk(is_reported, number, monkeypatch):
    full = OSError(number, os.strerror(number))
    errors = {"save its events": full, "save /state/a": full, "save /other/a": full, "listen": "the port is in use"}
    monkeypatch.setattr(
        detectors, "list_drops_and_failures", lambda _: [(s, s, FailureSummary(e, 0)) for s, e in errors.items()]
    )
    s = cluster(unwritable_directories={"/state": "1"} if is_reported else {})
    assert list(detectors.detect_drops_and_failures(s)) == (["save /other/a", "listen"] if is_reported else [*errors])


def test_the_disk_is_the_obstacle_of_the_components_that_wait_for_it():
    full = Problem(Cause(Reason.DISK_FULL, "state_dir is full", node="n1"), NodeTime("n1", 1.0))
    start = Problem(Cause(Reason.DISK_FULL, "cannot start", "", "rank/serve/1", "n1"), full.since, ("serve",))
    s = add_health(cluster(stopping(fault("n1"))), "n1", problems=(start, start, full))
    status = get_status(add_health(s, "n2", problems=(replace(start, cause=replace(start.cause, node="n2")),)))
    assert [problem["node"] for problem in status["problems"]] == ["n1", "n2"]
    assert "state_dir is full" in status["incidents"][0]["obstacle"]["text"]


@pytest.mark.parametrize(
    ("failure", "is_shown"),
    [
        ("/state/a.log cannot be rotated: Read-only file system", False),
        ("/state/a.log cannot be rotated: Permission denied", False),
        ("/other/a.log cannot be rotated: Read-only file system", True),
        ("/state/a.log cannot be rotated: Input/output error; /state/b.log was removed while it is written", True),
        ("cannot send: Operation not permitted", True),
    ],
)
def test_a_check_that_only_repeats_the_problem_of_the_disk_is_hidden(failure, is_shown):
    problems = {"check logs": {"logs": NodeProblem(Cause(Reason.CHECK_WARNING, failure), 1.0)}}
    health = build_health(cluster(problems=problems, unwritable_directories={"/state": "1"}))
    assert bool(health.problems) == is_shown


@pytest.mark.parametrize(
    ("number", "free_blocks", "free_inodes", "remedy"),
    [
        (errno.ENOSPC, 0, 9000, "free space"),
        (errno.ENOSPC, 50, 9000, "free space"),
        (errno.ENOSPC, 50, 0, "many small files"),
        (errno.EDQUOT, 0, 9000, "quota"),
        (errno.EROFS, 0, 9000, "mount it writable"),
        (errno.EIO, 0, 9000, "replace that disk"),
        (errno.EACCES, 0, 9000, "owner"),
        (errno.EPERM, 50, 9000, "attributes"),
        (errno.ENOTDIR, 50, 9000, "correct this error"),
    ],
)
def test_the_advice_follows_the_error(tmp_path, monkeypatch, number, free_blocks, free_inodes, remedy):
    def fail_to_create(*_):
        raise OSError(number, os.strerror(number))

    disk = os.statvfs_result((GIB, GIB, 100, free_blocks, free_blocks, 10_000, free_inodes, free_inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    monkeypatch.setattr(disk_checks, "create_file", fail_to_create)
    message = disk_checks.probe_directory("log_dir", tmp_path, "").detail
    problem = Problem(Cause(Reason.DISK_FULL, message, node="n1"), NodeTime("n1", 1.0))
    [shown] = get_status(add_health(cluster(), "n1", problems=(problem,)))["problems"]
    assert (shown["kind"], shown["advice"]["action_needed"]) == ("disk-full", True)
    assert remedy in shown["advice"]["text"]
    assert ("full" in shown["text"] + shown["advice"]["runbook"]) == (remedy == "free space")


def test_processes_that_survive_sigkill_are_one_problem_that_needs_a_reboot():
    causes = (
        Cause(
            Reason.LEFTOVERS,
            f"did not exit after SIGKILL: pid {n}",
            "",
            f"rank/serve/{n}",
            "n1",
            variant=Variant.SURVIVOR,
        )
        for n in (0, 1)
    )
    problems = tuple(Problem(cause, NodeTime("n1", 1.0), ("serve",)) for cause in causes)
    status = get_status(add_health(cluster(stopping(fault("n1"))), "n1", problems=problems))
    assert [problem["kind"] for problem in status["problems"]] == ["leftovers"]
    assert status["incidents"][0]["advice"]["text"].startswith("action needed: reboot n1")


@pytest.mark.parametrize(("error", "count"), [("Read-only file system", 1), ("Permission denied", 2)])
def test_a_leftover_that_cannot_be_removed_from_a_reported_disk_is_no_further_problem(error, count):
    disk = Problem(Cause(Reason.DISK_FULL, "run_dir is on a read-only file system", node="n1"), NodeTime("n1", 1.0))
    cause = Cause(Reason.LEFTOVERS, f"cannot remove /run/a: {error}", "", "rank/serve/1", "n1")
    s = add_health(cluster(), "n1", problems=(disk, Problem(cause, disk.since, ("serve",))))
    assert len(get_status(s)["problems"]) == count


@pytest.mark.parametrize("is_mount_silent", [False, True])
def test_a_process_that_waits_for_a_silent_mount_needs_no_reboot(is_mount_silent):
    rank = view(
        RANKS[0],
        ComponentState.STOPPING,
        since=1.0,
        cause=Cause(Reason.LEFTOVERS, "did not exit after SIGKILL: pid 1", variant=Variant.SURVIVOR),
    )
    outages = {"log_dir": MountOutage("log_dir", "/mnt", RANKS, 1.0)} if is_mount_silent else {}
    problems = build_health(cluster(None, rank, mount_outages=outages)).problems
    assert [problem.cause.reason for problem in problems] == ([] if is_mount_silent else [Reason.LEFTOVERS])
