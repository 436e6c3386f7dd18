"""The report of a soak test as Markdown, and the facts about its machine."""

from __future__ import annotations

import importlib.metadata
import os
import platform
from collections.abc import Sequence
from statistics import median
from typing import Any

from bench.soak_evaluation import QUIET_EVENT_BYTES_S
from tests.support.etcd import ETCD, read_version
from yrnode import __version__


def machine() -> dict[str, Any]:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return {
        "arch": platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(memory),
        "kernel": platform.release().split("-")[0],
        "load_15_min": round(os.getloadavg()[2], 1),
    }


def versions() -> dict[str, str]:
    found = {"yrnode": __version__, "python": platform.python_version(), "etcd": read_version(ETCD)}
    try:
        found["datasystem"] = importlib.metadata.version("openyuanrong-datasystem")
    except importlib.metadata.PackageNotFoundError:
        found["datasystem"] = "unknown"
    return found


def markdown(r: dict[str, Any]) -> str:
    m, v, q = r["machine"], r["versions"], r["requests"]
    verdict = "all invariants held" if r["held"] else "FAILED" if r["broken"] else "no actions"
    lines = [
        f"**{verdict}**: {r['minutes']:g} of {r['minutes_wanted']:g} minutes"
        f"{', cut short' if r['cut_short'] else ''}, "
        f"seed {r['seed']}, {len(r['actions'])} actions, {r['daemon_starts']} starts of the daemon.",
        "",
        f"{m['cores']} cores {m['arch']}, {m['memory_gib']} GiB, Linux {m['kernel']}, load {m['load_15_min']} "
        f"(15 min, at the end); {', '.join(f'{name} {version}' for name, version in v.items())}.",
        "",
        f"Requests: {q['total']}, median {q['median_ms']} ms, longest {q['longest_s']} s; failed as "
        f"allowed by an action: {q['failed_allowed']}, otherwise: {q['failed_elsewhere']}.",
        "",
        "| action | times | detected, s | recovered, s | finished, s |",
        "|---|---|---|---|---|",
        *_actions(r["actions"]),
        "",
        "Median, and maximum if there were several. Finished: including the checks of the soak test.",
        "",
        "| gauge of one daemon | points | first | last | per hour | limit per hour | |",
        "|---|---|---|---|---|---|---|",
        *_trends(r["trends"]),
        "",
        f"The events file had at most {r['events_file_bytes']:.0f} bytes, and grew by "
        f"{r['events_file_bytes_per_quiet_second']} bytes/s in the pauses (limit {QUIET_EVENT_BYTES_S:g}).",
    ]
    for b in r["broken"]:
        at = f" at {b['at_s']} s" if "at_s" in b else ""
        lines += ["", f"### Failed: {b['when']}{at}", "", *(f"* {w}" for w in b["problems"])]
        if b.get("history"):
            lines += ["", "```", *b["history"], "```"]
    return "\n".join(lines) + "\n"


def _actions(rows: Sequence[dict[str, Any]]) -> list[str]:
    names = dict.fromkeys(sorted(r["action"] for r in rows))
    found = []
    for name in names:
        of_it = [r for r in rows if r["action"] == name]
        cells = [
            _seconds([r[key] / 1000 for r in of_it if r.get(key) is not None])
            for key in ("detected_ms", "recovered_ms")
        ]
        found.append(f"| {name} | {len(of_it)} | {' | '.join(cells)} | {_seconds([r['took_s'] for r in of_it])} |")
    return found


def _seconds(values: Sequence[float]) -> str:
    if not values:
        return ""
    middle = f"{median(values):.1f}"
    return middle if len(values) == 1 else f"{middle} ({max(values):.1f})"


def _trends(trends: Sequence[dict[str, Any]]) -> list[str]:
    words = {True: "passed", False: "FAILED", None: "not checked"}
    return [
        f"| {t['name']} | {t['points']} | {_number(t['first'])} | {_number(t['last'])} | {_number(t['per_hour'])} | "
        f"{'' if t['bound'] is None else _number(t['bound'])} | {words[t['good']]} |"
        for t in trends
    ]


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 or value == int(value) else f"{value:.3g}"
