"""Add details from the system to the failures of this node's components. No decision depends on them.

Example: the kernel kills a rank because its control group is out of memory.

    every second          `sample` records when the counters of the control group have grown
    the rank is stopped   `explain_failure` finds an OOM kill at the time of the exit, and changes the reported cause
    2 s later             `report_findings` runs the system's tools, and emits the kernel's line as an event

The stop may come long after the exit, for example while healing is paused. So the time of the exit counts.
"""

from __future__ import annotations

import asyncio
import re
import signal
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from yrnode.model.cause import MAX_DETAIL_LENGTH, Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.facts import ComponentView
from yrnode.model.known_errors import PROCESS_DIED, name_error
from yrnode.model.lifecycle import Tier
from yrnode.model.message import Message, join_messages
from yrnode.model.redaction import shorten_text
from yrnode.node.state import NodeState
from yrnode.process.control_group import ControlGroup
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.vllm.preflight import npus
from yrnode.telemetry.events import EventLog

SAMPLE_PERIOD_S = 1.0
# A counter explains a failure if it is seen to grow in this time. A large process needs seconds to exit.
BEFORE_FAILURE_S = 10.0
AFTER_FAILURE_S = 2.0
REPORT_DELAY_S = 2.0
"""Meanwhile the restart begins, related failures are collected, and the journal receives the kernel's lines."""
REPORT_PAUSE_S = 30.0
KERNEL_LOG_S = 60.0
MAX_INCREMENTS = 256
MAX_KERNEL_LINES = 5000
_UPTIME = re.compile(r"\[\s*(\d+\.\d+)\]")
_KERNEL_FAULTS = (
    r"out of memory.*killed process",
    r"fork rejected by pids controller",
    r"segfault at|general protection|unhandled .*(fault|exception)",
    r"blocked for more than \d+ seconds|soft lockup|nfs: server .* not responding",
    r"\b(ascend|davinci|devdrv|devmm).*\b(error|fault|failed|lost)\b",
    r"\blink (is )?down\b",
)


class CounterHistory:
    """Records when a counter of the system rises.

    `times`: when each increment of a counter was seen, in monotonic seconds. Its first value has no known time.
    """

    def __init__(self, read: Callable[[], int]) -> None:
        self._read = read
        self._count = read()
        self.times: deque[float] = deque(maxlen=MAX_INCREMENTS)

    def update(self) -> None:
        # A failed read returns 0.
        previous = self._count
        self._count = max(self._count, self._read())
        self.times.extend([time.monotonic()] * min(self._count - previous, MAX_INCREMENTS))

    def list_near(self, failed_at: float) -> list[float]:
        return [at for at in self.times if _is_near(at, failed_at)]


class SystemDetails:
    def __init__(self, node_state: NodeState, events: EventLog, control_group: ControlGroup) -> None:
        self._node_state = node_state
        self._events = events
        self._control_group = control_group
        self._oom_kills = CounterHistory(control_group.count_oom_kills)
        self._rejected_tasks = CounterHistory(control_group.count_rejected_tasks)
        self._explained_exits: dict[str, float | None] = {}
        """The time of the last exit that was explained, by component."""
        self._unreported: dict[str, Cause] = {}
        self._has_unreported = asyncio.Event()

    async def sample(self) -> None:
        """Read the counters of OOM kills and rejected tasks. This runs periodically."""
        self._oom_kills.update()
        self._rejected_tasks.update()

    def _shorten(self, text: str) -> str:
        return shorten_text(self._node_state.redact(text), MAX_DETAIL_LENGTH)

    # At once

    def explain_failure(self, cause: Cause) -> Cause:
        """Return the cause for the report, and request the findings. Reads only files of the control group."""
        view = self._node_state.components.get(cause.component)
        if view is not None:
            cause = self._explain_component(view, cause)
            self._explained_exits[view.name] = view.exited_at
        self._unreported.setdefault(cause.component or "yrnode", cause)
        self._has_unreported.set()
        return cause

    def _explain_component(self, view: ComponentView, cause: Cause) -> Cause:
        self._oom_kills.update()
        self._rejected_tasks.update()
        failed_at = _get_exit_time(view) or time.monotonic()
        if message := self._assign_oom_kill(view, cause, failed_at):
            cause = replace(cause, reason=Reason.OUT_OF_MEMORY, message=message, is_symptom=False)
            cause = _prepend_detail(cause, self._describe_memory())
        if self._rejected_tasks.list_near(failed_at):
            cause = _prepend_detail(replace(cause, at_task_limit=True), self._describe_task_limit())
        return cause

    def _assign_oom_kill(self, view: ComponentView, cause: Cause, failed_at: float) -> str:
        """Return a message if an OOM kill explains the failure. The counter does not name the process, so each kill
        explains only one failure, and components that have received SIGKILL come first."""
        kills = self._oom_kills.list_near(failed_at)
        if not kills:
            return ""
        if cause.signal == signal.SIGKILL:
            message = Message("was killed by the kernel: out of memory", "因内存不足被内核终止")
        elif _may_have_been_killed(view, cause) and len(kills) > self._count_unexplained_kills(kills[0]):
            message = Message(
                "lost a process, probably killed by the kernel: out of memory",
                "丢失了一个进程，很可能因内存不足被内核终止",
            )
        else:
            return ""
        self._oom_kills.times.remove(kills[0])
        return message

    def _count_unexplained_kills(self, at: float) -> int:
        return sum(
            view.exit_cause.signal == signal.SIGKILL and _is_near(at, view.exited_at)
            for view in self._node_state.components.values()
            if view.exit_cause and view.exited_at and self._explained_exits.get(view.name) != view.exited_at
        )

    def _describe_memory(self) -> str:
        limits = self._control_group.read_limits("memory")
        if not limits:
            return Message("no memory limit found: see the memory of the host", "未发现内存上限：请查看主机内存")
        limit = limits[0]
        sizes = {"limit": limit.maximum, "peak": limit.peak, "now": limit.used}
        values = join_messages(
            ", ",
            (
                Message("{} {} MiB", "{} {} MiB", name, size // 1024**2)
                for name, size in sizes.items()
                if size is not None
            ),
        )
        return Message("memory {0} in {1}", "{1} 的内存：{0}", values, limit.directory)

    def _describe_task_limit(self) -> str:
        limits = self._control_group.read_limits("pids")
        values = (
            Message(
                ": limit {0}, now {1} in {2}",
                "：上限 {0}，{2} 中现有 {1} 个",
                limits[0].maximum,
                limits[0].used,
                limits[0].directory,
            )
            if limits
            else ""
        )
        return Message("task limit reached{}", "已达到任务数上限{}", values)

    # In the background

    async def report_findings(self) -> None:
        """Run the tools once for all recent failures. Failures during the pause are reported after it."""
        reported: list[str] = []
        while True:
            postponed_s = REPORT_PAUSE_S if self._unreported else 0.0
            await self._has_unreported.wait()
            await asyncio.sleep(REPORT_DELAY_S)
            failures = self._unreported
            self._unreported = {}
            self._has_unreported.clear()
            # Findings about the whole host are reported once.
            target = min(failures, key=lambda name: failures[name].reason is not Reason.OUT_OF_MEMORY)
            lines = await asyncio.to_thread(read_kernel_faults, KERNEL_LOG_S + postponed_s)
            findings = [*lines, *self._describe_other_oom_kills()]
            for finding in findings:
                if finding not in reported:
                    self._emit(target, failures[target], finding)
            reported = findings
            await self._report_npus(failures)
            await asyncio.sleep(REPORT_PAUSE_S)

    def _describe_other_oom_kills(self) -> list[str]:
        """Describe the recent OOM kills that explain no failure.

        In a container there is no kernel log that would show them.
        """
        count = sum(time.monotonic() - at <= KERNEL_LOG_S for at in self._oom_kills.times)
        if not count:
            return []
        return [
            Message(
                "OOM kills of unknown processes in the last minute: {}; {}",
                "最近 1 分钟内有 {} 个未知进程因 OOM 被终止；{}",
                count,
                self._describe_memory(),
            )
        ]

    async def _report_npus(self, failures: dict[str, Cause]) -> None:
        specs = (view.spec for name, view in self._node_state.components.items() if name in failures)
        ranks = [spec for spec in specs if spec.device_shares]
        if not ranks:
            return
        numbers = {number for rank in ranks for number in rank.device_shares}
        faults, broken = await asyncio.to_thread(read_npu_faults, numbers, ranks[0].env)
        for rank in ranks:
            if found := [
                Message("NPU {}: {}", "NPU {}：{}", number, faults[number])
                for number in rank.device_shares
                if number in faults
            ]:
                npu = next((str(number) for number in rank.device_shares if number in broken), "")
                self._emit(rank.name, failures[rank.name], join_messages("; ", found), npu)

    def _emit(self, target: str, failure: Cause, finding: str, npu: str = "") -> None:
        self._events.emit(target, EventType.SYSTEM_DETAIL, Cause(failure.reason, self._shorten(finding)), subject=npu)


def _is_near(at: float, failed_at: float) -> bool:
    return failed_at - BEFORE_FAILURE_S <= at <= failed_at + AFTER_FAILURE_S


def _get_exit_time(view: ComponentView) -> float | None:
    """Return when the main process or an engine process has exited, whichever was first."""
    engines = view.checks.get("processes")
    return min(filter(None, (view.exited_at, engines.failing_since if engines else None)), default=None)


def _may_have_been_killed(view: ComponentView, cause: Cause) -> bool:
    """Whether a process has ended whose signal yrnode cannot read: an adopted one, or a child of a rank."""
    is_exit = cause.reason in (Reason.EXITED, Reason.START_FAILED, Reason.CHECK_FAILED) and _get_exit_time(view)
    if not is_exit or cause.signal or name_error(cause.detail) not in ("", PROCESS_DIED.name):
        return False
    return view.tier is Tier.ENGINE or cause.exit_code is None


def _prepend_detail(cause: Cause, text: str) -> Cause:
    return replace(
        cause,
        detail=shorten_text(
            Message("{}; {}", "{}；{}", text, cause.detail) if cause.detail else text, MAX_DETAIL_LENGTH
        ),
    )


# The system's tools. Each runs for a limited time, in a thread. A missing one finds nothing.


def read_kernel_faults(last_s: float) -> list[str]:
    """Return the newest line for each kind of fault, with its time.

    The lines may be about any process of the host.
    """
    options = f"--since=-{last_s:.0f}s", f"--lines={MAX_KERNEL_LINES}", "--reverse", "--output=short-iso"
    lines = run_command(["journalctl", "-k", "--quiet", "--no-hostname", *options]).output.splitlines()
    lines = lines or _read_kernel_buffer(last_s)
    patterns = (re.compile(fault, re.IGNORECASE) for fault in _KERNEL_FAULTS)
    return sorted({line for pattern in patterns if (line := next(filter(pattern.search, lines), ""))})


def _read_kernel_buffer(last_s: float) -> list[str]:
    """Return the recent lines of `dmesg`, newest first, for a host or container without a journal."""
    since = time.monotonic() - last_s
    stamps = map(_UPTIME.match, reversed(run_command(["dmesg"]).output.splitlines()[-MAX_KERNEL_LINES:]))
    return [stamp.string for stamp in stamps if stamp and float(stamp[1]) >= since]


def read_npu_faults(numbers: Collection[int], env: Mapping[str, str]) -> tuple[dict[int, str], set[int]]:
    """Return what the tools report, such as `{3: "health Alarm, link DOWN"}`, and the devices with a known fault."""
    driver = npus.Driver(env)
    broken = set()
    faults: dict[int, list[str]] = {number: [] for number in numbers}
    if numbers and driver.has_tool(npus.TOOL):
        result, devices = driver.read_npus(numbers)
        for number in numbers:
            device = devices.get(number)
            if device is None and result.error:
                faults[number].append(
                    Message("health unknown ({}: {})", "健康状态未知（{}：{}）", npus.TOOL, result.error)
                )
            elif device is not None and device.health != "OK":
                faults[number].append(Message("health {}", "健康状态 {}", device.condition))
                if device.is_faulty:
                    broken.add(number)
    if driver.has_tool(npus.LINK_TOOL):
        links = {number: npus.parse_link_status(each.output) for number, each in driver.read_links(numbers).items()}
        for number, link in links.items():
            # If no link is up, these ports have no cables or their switch has failed. Neither is an NPU's fault.
            if link == "DOWN" and "UP" in links.values():
                faults[number].append(Message("link DOWN", "链路 DOWN"))
                broken.add(number)
    for number, physical in driver.find_physical_numbers(numbers).items():
        if faults[number] and physical != number:
            faults[number].append(Message("physical number {}", "物理编号 {}", physical))
    return {number: join_messages(", ", found) for number, found in faults.items() if found}, broken
