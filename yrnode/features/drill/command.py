"""`yrnode drill`: injects one fault into a running stack, and measures detection and repair."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from yrnode.cli import control
from yrnode.cli.argument_types import add_time_option
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.table import print_result
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.event import EventType
from yrnode.model.layout import SERVICE, is_group_member
from yrnode.process.pidfd import open_pidfd, send_signal

if TYPE_CHECKING:
    from yrnode.interface.commands import DrillResultJson
    from yrnode.interface.status import StatusJson

DRILL_DESCRIPTIONS = {
    "kill": "SIGKILL to the main process of the target",
    "freeze": "SIGSTOP to all processes of the target",
    "hang": "SIGSTOP to the engine core of a rank",
    "spin": "the engine core of a fake vLLM uses CPU without progress",
    "etcd-down": "etcd stops for some seconds",
    "etcd-empty": "etcd restarts without its data, which is set aside",
    "daemon-kill": "SIGKILL to yrnode itself, which a service manager must restart",
}
_DEFAULT_TARGETS = {"etcd-down": "etcd", "etcd-empty": "etcd", "daemon-kill": "yrnode"}
_DETECTION_EVENTS = (EventType.STOPPING, EventType.UNHEALTHY, EventType.GROUP_RESTARTING, EventType.ETCD_UNAVAILABLE)
Measurement = tuple["StatusJson", float | None, float | None]
"""The status after the drill, and the milliseconds until detection and repair, or None if that took too long."""
_POLL_PERIOD_S = 0.1
_MAX_DAEMON_RESTART_S = 120.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    drills = "; ".join(f"{name}: {text}" for name, text in DRILL_DESCRIPTIONS.items())
    parser.add_argument("drill", choices=tuple(DRILL_DESCRIPTIONS), help=drills)
    parser.add_argument("target", nargs="?", default="", help="a component, for example rank/serve/0")
    add_time_option(parser, "--timeout", "10m", "the drill fails if the stack is not ready again after this time")
    control.add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    """Return 0 if the stack is ready again, and exactly the expected components were restarted."""
    if not args.timeout:
        raise UsageError("drill: --timeout: use more than 0s")
    client = DaemonClient(locate_daemon(args))
    components = _read_ready_status(client)["components"]
    target = args.target or _DEFAULT_TARGETS.get(args.drill, "")
    if not target:
        raise UsageError(f"drill {args.drill}: name a component: {', '.join(components)}")
    path = f"/control/drill-{args.drill}"
    body = {"target": target, "reason": args.reason}
    if not control.confirm_request(args, client, path, body, format_drill_impact):
        return 0
    # Read again: the confirmation may have taken long.
    before = _read_ready_status(client)
    if args.drill == "daemon-kill":
        expected: set[str] = set()
        after, detected_ms, recovered_ms = _kill_daemon(client, lambda: client.post(path, body), before, args.timeout)
    else:
        drill = client.post(path, body)
        # The components of coupled groups restart too. They are not in `components`, but missing in `untouched`.
        expected = set(before["components"]) - set(drill["untouched"])
        after, detected_ms, recovered_ms = _measure_repair(client, drill, expected, before, args.timeout)
    restarted = _list_restarted(before, after)
    reason = ""
    if detected_ms is None:
        reason = "not detected in time"
        if args.drill == "daemon-kill":
            reason = "yrnode was not restarted; run it under systemd, or with --init"
    elif recovered_ms is None:
        reason = "not ready in time: " + "; ".join(after["reasons"])
    elif set(restarted) != expected:
        reason = f"restarted {_join(restarted)}, expected {_join(sorted(expected))}"
    result: DrillResultJson = {
        "drill": args.drill,
        "target": target,
        "detected_ms": detected_ms,
        "recovered_ms": recovered_ms,
        "restarted": restarted,
        "untouched": [name for name in components if name not in restarted],
        "passed": not reason,
        "reason": reason,
    }
    print_result(args, result, _format_result(result))
    return 1 if reason else 0


def _read_ready_status(client: DaemonClient) -> StatusJson:
    status: StatusJson = client.get_json("/status")
    if not status["ready"]:
        raise CommandFailed("drill: the node is not ready; see yrnode status")
    return status


def format_drill_impact(impact: dict[str, Any]) -> list[str]:
    drill = impact["drill"]
    extent = control.format_extent(impact)
    title = f"drill {drill} {impact['target']}: {DRILL_DESCRIPTIONS[drill]}"
    if drill == "daemon-kill":
        return [title, "  restarts no component; failures are not repaired until yrnode runs again", *extent]
    start_time = control.format_start_time(impact["typical_s"])
    notes = [f"  {note}" for note in impact["cache_notes"]]
    return [title, f"  restarts {control.format_components(impact)}", *extent, start_time, *notes]


def _measure_repair(
    client: DaemonClient, drill: dict[str, Any], expected: set[str], before: StatusJson, timeout_s: float
) -> Measurement:
    deadline = time.monotonic() + timeout_s
    path = f"/events?since={drill['seq'] - 1}"
    injected = client.get_json(path)[0]
    detected = None
    recovered = None
    while recovered is None and time.monotonic() < deadline:
        events = client.get_json(path)
        about_target = (event for event in events if event["target"] in drill["detected_by"])
        detected = detected or next((event for event in about_target if event["type"] in _DETECTION_EVENTS), None)
        if detected is not None:
            status: StatusJson = client.get_json("/status")
            if status["ready"] and expected <= set(_list_restarted(before, status)):
                later = (event for event in reversed(events) if event["seq"] > detected["seq"])
                recovered = next((event for event in later if _shows_recovery(event, drill["target"])), None)
        time.sleep(_POLL_PERIOD_S)

    def measure_ms(event: dict[str, Any] | None) -> float | None:
        return round((event["at"] - injected["at"]) * 1000, 1) if event else None

    return client.get_json("/status"), measure_ms(detected), measure_ms(recovered)


def _shows_recovery(event: dict[str, Any], target: str) -> bool:
    if target.startswith(f"{SERVICE}/") and not is_group_member(target):
        # Its node may have been ready all the time.
        return bool(event["type"] == EventType.READY and event["target"] == target)
    return bool(event["type"] == EventType.NODE_READY)


def _kill_daemon(
    client: DaemonClient, record_drill: Callable[[], object], before: StatusJson, timeout_s: float
) -> Measurement:
    """Kill the process that listens on the control socket: a pid file may name a process that no longer exists."""
    pid = client.daemon_pid()
    pidfd = open_pidfd(pid)
    try:
        record_drill()
        if client.daemon_pid() != pid:
            raise CommandFailed("drill: yrnode has just restarted; retry")
        killed_at = time.monotonic()
        send_signal(pid, pidfd, signal.SIGKILL)
    finally:
        if pidfd is not None:
            os.close(pidfd)
    detected_ms = None
    recovered_ms = None
    after = before
    while recovered_ms is None and time.monotonic() - killed_at < min(timeout_s, _MAX_DAEMON_RESTART_S):
        time.sleep(_POLL_PERIOD_S)
        with contextlib.suppress(CommandFailed):
            after = client.get_json("/status")
            if after["started_at"] != before["started_at"]:
                elapsed_ms = (time.monotonic() - killed_at) * 1000
                detected_ms = detected_ms or elapsed_ms
                recovered_ms = elapsed_ms if after["ready"] else None
    return after, detected_ms, recovered_ms


def _list_restarted(before: StatusJson, after: StatusJson) -> list[str]:
    old = before["components"]
    new = after["components"]
    # A service that no group needs may have been failing before the drill.
    counted = (name for name in old if old[name]["state"] == "ready" or not name.startswith(f"{SERVICE}/"))
    return [name for name in counted if new[name]["instance"] != old[name]["instance"]]


def _format_delay(ms: float | None) -> str:
    return "never" if ms is None else f"after {ms:.0f} ms"


def _format_result(result: DrillResultJson) -> list[str]:
    outcome = "passed" if result["passed"] else f"FAILED: {result['reason']}"
    return [
        f"drill {result['drill']} {result['target']}: {outcome}",
        f"  detected {_format_delay(result['detected_ms'])}, ready again {_format_delay(result['recovered_ms'])}",
        f"  restarted: {_join(result['restarted'])}",
        f"  not affected: {_join(result['untouched'])}",
    ]


def _join(names: list[str]) -> str:
    return ", ".join(names) or "nothing"
