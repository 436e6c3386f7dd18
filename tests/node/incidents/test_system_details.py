"""Details from the system, with a sample control group and fake tools."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.policy.snapshots import view
from tests.process.test_process_control_group import V2, create_group
from tests.programs.preflight.test_ascend_versions import A2, tool
from tests.support.waiting import until
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.redaction import Redactor
from yrnode.node.background import cancel_tasks
from yrnode.node.reporting import system_details
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

RANK, OTHER, SECRET = "rank/serve/0", "rank/serve/1", "planted secret with several words"
KILLED = Cause(Reason.KILLED, "was killed by SIGKILL", component=RANK, signal=9)
EXITED = Cause(Reason.EXITED, "exited", component=RANK, exit_code=0)
CHECK_FAILED = Cause(Reason.CHECK_FAILED, "failed a check", "no answer", RANK)
LONG_ERROR = f"ValueError: {'x ' * 135}{SECRET} {'y ' * 50}"


class Host:
    def __init__(self, root: Path) -> None:
        self.root, self.now, self.events = root, 1000.0, EventLog(None)
        rank = view(RANK)
        spec = replace(rank.spec, log_file=root / "log", env={"PATH": str(root)}, device_shares={0: 0.9, 1: 0.9})
        views = {RANK: replace(rank, spec=spec), OTHER: view(OTHER), "worker": view("worker")}
        self.state = NodeState(views, redact=Redactor([SECRET]))
        self.details = system_details.SystemDetails(self.state, self.events, create_group(root, V2))

    def count_oom_kill(self) -> None:
        (self.root / "cg/pod/own/memory.events").write_text("oom_kill 3\n")

    def exit(self, cause: Cause) -> Cause:
        self.state.record_exit(cause.component, cause, self.now)
        return self.details.explain_failure(cause)

    def fail_check(self, name: str) -> None:
        history = CheckHistory(consecutive_failures=1, failing_since=self.now)
        self.state.adopt_component(replace(self.state.components[RANK], checks={name: history}))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path)
    monkeypatch.setattr(system_details, "time", SimpleNamespace(monotonic=lambda: host.now))
    monkeypatch.setenv("PATH", str(tmp_path))
    return host


@pytest.fixture
async def reporting(host: Host, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    monkeypatch.setattr(system_details, "REPORT_DELAY_S", 0)
    monkeypatch.setattr(system_details, "REPORT_PAUSE_S", 0)
    task = asyncio.create_task(host.details.report_findings())
    yield host
    await cancel_tasks(task)


@pytest.mark.parametrize(
    ("cause", "is_oom"),
    [
        (KILLED, True),
        (replace(KILLED, signal=11), False),
        (replace(EXITED, detail="EngineDeadError: see above"), True),
        (replace(EXITED, reason=Reason.START_FAILED, detail="RuntimeError: Engine core initialization failed"), True),
        (replace(EXITED, detail="RuntimeError: Connection closed by peer"), False),
        (replace(EXITED, reason=Reason.CONFIGURATION), False),
        (replace(EXITED, component="worker"), False),
        (replace(EXITED, component="worker", exit_code=None), True),
    ],
)
def test_the_exits_that_an_oom_kill_explains(host: Host, cause: Cause, is_oom: bool) -> None:
    assert host.exit(cause) == cause
    host.count_oom_kill()
    explained = host.exit(cause)
    assert (explained.reason is Reason.OUT_OF_MEMORY) == is_oom
    assert explained.detail.startswith("memory limit 900 MiB, now 300 MiB in ") == is_oom


@pytest.mark.parametrize(("check", "reason"), [("processes", Reason.OUT_OF_MEMORY), ("health", Reason.CHECK_FAILED)])
def test_an_oom_kill_explains_only_the_check_of_the_processes(host: Host, check: str, reason: Reason) -> None:
    host.count_oom_kill()
    host.fail_check(check)
    assert host.details.explain_failure(CHECK_FAILED).reason is reason


def test_one_oom_kill_explains_only_the_killed_rank(host: Host) -> None:
    host.count_oom_kill()
    host.state.record_exit(RANK, KILLED, host.now)
    victim = replace(EXITED, component=OTHER)
    assert host.exit(victim) == victim
    assert host.details.explain_failure(KILLED).message == "was killed by the kernel: out of memory"
    assert host.exit(victim) == victim


async def test_the_time_of_the_exit_counts_and_not_that_of_the_stop(host: Host) -> None:
    host.state.record_exit("worker", earlier := replace(KILLED, component="worker"), host.now - 60)
    host.count_oom_kill()
    host.state.record_exit(RANK, KILLED, host.now)
    await host.details.sample()
    host.now += 60
    assert host.details.explain_failure(earlier).reason is Reason.KILLED
    assert host.exit(replace(KILLED, component=OTHER)).reason is Reason.KILLED
    assert host.details.explain_failure(KILLED).reason is Reason.OUT_OF_MEMORY


def test_the_task_limit_is_only_a_detail(host: Host) -> None:
    (host.root / "cg/pod/pids.events").write_text("max 4\n")
    detail = f"task limit reached: limit 100, now 98 in {host.root}/cg/pod"
    assert host.exit(EXITED) == replace(EXITED, detail=detail, at_task_limit=True)


def test_the_detail_of_an_exit_is_redacted_before_it_is_cut(host: Host) -> None:
    host.exit(replace(EXITED, detail=LONG_ERROR))
    cause = host.state.components[RANK].exit_cause
    assert cause is not None
    assert "x *** y" in cause.detail
    assert len(cause.detail) <= 300


async def test_findings_are_events_and_kernel_lines_are_not_repeated(reporting: Host) -> None:
    host, npu = reporting, "NPU 1: health Alarm, link DOWN"
    oom = "3 kernel: Memory cgroup out of memory: Killed process 7 (vllm)"
    lines = ["4 kernel: eth0: Link is Up", oom, f"2 kernel: {SECRET}: segfault at 0", "1 kernel: a: segfault at 0"]
    tool(host.root, "journalctl", "\n".join(f"echo '{line}'" for line in lines))
    tool(host.root, "npu-smi", f"echo '{A2}'")
    tool(host.root, "hccn_tool", '[ "$2" = 1 ] && echo "link status: DOWN" || echo "link status: UP"')
    host.exit(KILLED)
    await until(lambda: host.events.last_seq >= 3)
    host.exit(KILLED)
    await until(lambda: host.events.last_seq >= 4)
    events = host.events.list_events_after(0)
    assert [event.message for event in events] == ["2 kernel: ***: segfault at 0", oom, npu, npu]
    assert {(event.target, event.type.value) for event in events} == {(RANK, "system-detail")}


async def test_an_oom_kill_that_explains_no_failure_is_a_finding(reporting: Host) -> None:
    reporting.count_oom_kill()
    reporting.exit(replace(KILLED, signal=11))
    await until(lambda: reporting.events.last_seq > 0)
    assert reporting.events.list_events_after(0)[0].message.startswith("OOM kills of unknown processes")


def test_a_failing_npu_tool_is_a_finding(tmp_path: Path) -> None:
    tool(tmp_path, "npu-smi", "echo no driver; exit 3")
    faults, broken = system_details.read_npu_faults([0], {"PATH": str(tmp_path)})
    assert not broken
    assert faults[0].startswith("health unknown (npu-smi: exit code 3: no driver)")
