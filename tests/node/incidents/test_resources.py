"""The use of limited resources: read from real processes and from a made-up host, and reported."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.policy.incident_snapshots import cluster, get_status
from tests.policy.snapshots import RANKS, view
from yrnode.explain.incidents.low_resources import RULES, explain_low_resource, mark_low
from yrnode.model.facts import ComponentView
from yrnode.model.memory import MemoryRequirement
from yrnode.model.resources import Resource, ResourceUse
from yrnode.node.problems import report_problems
from yrnode.node.reporting.detectors import detect_low_resources
from yrnode.node.reporting.resource_monitor import record_uses
from yrnode.node.reporting.resource_samples import read_resources
from yrnode.node.state import NodeState
from yrnode.process.control_group import ControlGroup
from yrnode.telemetry.events import EventLog

MIB = 1024**2
PROGRAM = """
import mmap, os, resource, socket, sys, threading
if os.fork():
    os.wait()
    sys.exit()
{}
print(os.getpid(), flush=True)
sys.stdin.read()
"""
GROUP = "sys/fs/cgroup/unit"
HEALTHY_HOST = {
    "proc/self/cgroup": "0::/unit\n",
    "proc/self/mountinfo": "1 0 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
    "proc/meminfo": "MemTotal: 1000000 kB\nMemAvailable: 500000 kB\n",
    "proc/loadavg": "0.1 0.1 0.1 1/100 99\n",
    "proc/sys/kernel/pid_max": "1000\n",
    "proc/sys/kernel/threads-max": "9000\n",
    "proc/sys/vm/max_map_count": "65530\n",
    "proc/sys/fs/file-nr": "10\t0\t1000\n",
    f"{GROUP}/pids.max": "500\n",
    f"{GROUP}/pids.current": "50\n",
    f"{GROUP}/memory.max": f"{100 * MIB}\n",
    f"{GROUP}/memory.current": f"{50 * MIB}\n",
}


@contextlib.contextmanager
def run_child(code: str) -> Iterator[tuple[ComponentView, int]]:
    """An instance whose child has run the code, and the pid of that child."""
    argv, pipe = [sys.executable, "-c", PROGRAM.format(code)], subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, start_new_session=True) as process:
        try:
            yield view("rank/serve/0", instance="i1", pid=process.pid), int(process.stdout.readline())
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def find_low(root: Path, files: dict[str, str], *instances: ComponentView) -> dict[Resource, ResourceUse]:
    for name, text in (HEALTHY_HOST | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    uses = mark_low(read_resources(instances, ControlGroup(root), root), (), 1.0)
    return {use.resource: use for use in uses if use.low_since is not None}


def test_a_child_that_leaks_sockets_is_named_with_its_limit_and_the_cure(tmp_path: Path) -> None:
    code = "resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200)); kept = [socket.socket() for _ in range(170)]"
    with run_child(code) as (instance, pid):
        (use,) = find_low(tmp_path, {}, instance).values()
    cause = explain_low_resource(use)
    assert cause.describe() == "rank/serve/0 is running out of open files"
    assert cause.detail.startswith(f"pid {pid} (")
    assert " uses 173 of 200 open files; most are sockets; raise LimitNOFILE" in cause.detail


@pytest.mark.parametrize(
    ("code", "files", "expected"),
    [
        ("pass", {}, []),
        (
            "kept = [mmap.mmap(-1, 4096) for _ in range(4000)]",
            {"proc/sys/vm/max_map_count": "5000"},
            [Resource.MEMORY_MAPS],
        ),
        (
            "kept = mmap.mmap(-1, 2**30, mmap.MAP_PRIVATE, 0)\n"
            "size = int(open('/proc/self/statm').read().split()[0])\n"
            "resource.setrlimit(resource.RLIMIT_AS, (size * mmap.PAGESIZE + 2**25,) * 2)",
            {},
            [Resource.ADDRESS_SPACE],
        ),
    ],
    ids=["healthy", "maps", "address space"],
)
def test_the_limits_of_a_process(tmp_path: Path, code: str, files: dict[str, str], expected: list[Resource]) -> None:
    with run_child(code) as (instance, pid):
        low = find_low(tmp_path, files, instance)
    assert list(low) == expected
    assert all(use.holder.startswith(f"pid {pid} ") for use in low.values())


def test_the_threads_of_a_user_other_than_root(tmp_path: Path) -> None:
    code = (
        "for _ in range(18): threading.Thread(target=threading.Event().wait, daemon=True).start()\n"
        "os.geteuid() or os.setuid(54321)\n"
        "resource.setrlimit(resource.RLIMIT_NPROC, (20, 20))"
    )
    with run_child(code) as (instance, _):
        use = find_low(tmp_path, {}, instance)[Resource.USER_TASKS]
    assert (use.limit, use.component, use.note) == (20, "", "of the components, rank/serve/0 uses the most: 20")


FULL_GROUP = {f"{GROUP}/memory.current": f"{95 * MIB}"}
FULL_HOST = "MemTotal: 1000000 kB\nMemAvailable: 30000 kB\n"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, []),
        ({f"{GROUP}/pids.current": "400"}, [Resource.GROUP_TASKS]),
        ({f"{GROUP}/pids.current": "400", f"{GROUP}/pids.max": "max"}, []),
        ({"proc/loadavg": "0.1 0.1 0.1 1/900 99"}, [Resource.HOST_TASKS]),
        ({"proc/sys/fs/file-nr": "900 0 1000"}, [Resource.HOST_FILES]),
        (FULL_GROUP, [Resource.GROUP_MEMORY]),
        ({**FULL_GROUP, f"{GROUP}/memory.stat": f"inactive_file {40 * MIB}"}, []),
        ({"proc/meminfo": FULL_HOST}, [Resource.HOST_MEMORY]),
        ({"proc/meminfo": f"{FULL_HOST}HugePages_Total: 400\nHugepagesize: 2048 kB"}, []),
        (dict.fromkeys(HEALTHY_HOST, ""), []),
    ],
)
def test_the_limits_that_all_components_share(
    tmp_path: Path, files: dict[str, str], expected: list[Resource]
) -> None:
    assert list(find_low(tmp_path, files)) == expected


def test_shared_memory_counts_unless_the_worker_has_reserved_it(tmp_path: Path) -> None:
    with run_child(f"kept = mmap.mmap(-1, {70 * MIB}); kept.write(bytes({70 * MIB}))") as (instance, _):
        assert list(find_low(tmp_path, FULL_GROUP, instance)) == [Resource.GROUP_MEMORY]
        worker = replace(instance.spec, required_memory=MemoryRequirement(MIB, False))
        assert not find_low(tmp_path, FULL_GROUP, replace(instance, spec=worker))


def test_a_full_dev_shm_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = os.statvfs_result((MIB, MIB, 64, 2, 2, 100, 90, 90, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    cause = explain_low_resource(find_low(tmp_path, {})[Resource.SHARED_MEMORY])
    assert cause.detail.startswith("/dev/shm uses 62 of 64 MiB")


def test_a_use_near_the_threshold_is_one_warning() -> None:
    events, state = EventLog(None), NodeState({})
    for used in (79, 80, 78, 81, 74, 79):
        record_uses(state, [ResourceUse(Resource.GROUP_TASKS, used, 100, "cgroup x")])
        report_problems(state, events, "resources", detect_low_resources(state.create_snapshot(0.0)))
    found = [(event.type.value, event.reason) for event in events.list_events_after(0)]
    assert found == [("check-failed", "resource-low"), ("check-passed", "recovered")]


def test_a_warning_asks_for_action_changes_no_headline_and_ends_with_its_instance() -> None:
    s = cluster()
    use = ResourceUse(Resource.OPEN_FILES, 9, 10, "pid 7", RANKS[0], s.components[RANKS[0]].instance, low_since=90.0)
    state = NodeState({})
    report_problems(state, None, "resources", detect_low_resources(replace(s, resources=(use,))))
    status = get_status(replace(s, problems=state.problems))
    (problem,) = status["problems"]
    assert (problem["text"], problem["advice"]["action_needed"]) == (
        f"{RANKS[0]} on n0: is running out of open files",
        True,
    )
    assert (status["service"]["headline"], status["ready"]) == ("SERVING", True)
    assert not detect_low_resources(replace(s, resources=(replace(use, instance="earlier"),)))


def test_every_resource_has_a_rule() -> None:
    assert RULES.keys() == set(Resource)
