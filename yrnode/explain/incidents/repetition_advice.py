"""The texts for what incidents have in common, and what an operator should do about it."""

from __future__ import annotations

from yrnode.explain.incidents.advice import AdviceTemplate, RunbookSection
from yrnode.model.repetition import NeighbourKind, Pattern, PatternKind

RUNBOOK = RunbookSection("The same fault returns", "同一故障反复出现")

PATTERN_TEXTS: dict[PatternKind | NeighbourKind, str] = {
    PatternKind.TIME_OF_DAY: "at about {value}, on different days",
    PatternKind.DEVICE: "a fault of the same device: {value}",
    PatternKind.EXHAUSTION: "the same resource shortage: {value}",
    PatternKind.UPTIME: "about {value} after the start",
    PatternKind.EXCEPTION: "the same exception, each time after a successful start: {value}",
    PatternKind.RANK: "the same rank: {value}",
    PatternKind.NODE: "the same node: {value}",
    PatternKind.FAULT: "the same fault: {value}",
    NeighbourKind.RESTART: "shortly after a restart of {value}",
    NeighbourKind.ETCD_OUTAGE: "shortly after an etcd outage",
    NeighbourKind.MOUNT_OUTAGE: "shortly after an outage of the mount {value}",
    NeighbourKind.NODE_OUTAGE: "shortly after node {value} became unreachable",
    NeighbourKind.NODE_CHECK: "shortly after the node's check of {value} failed",
    NeighbourKind.RESOURCE_WARNING: "shortly after a resource was nearly used up",
    NeighbourKind.CLOCK_CHANGE: "shortly after a clock change or a host stall",
    NeighbourKind.OPERATOR_COMMAND: "shortly after the command yrnode {value}",
}


def _suggest(text: str, command: str) -> AdviceTemplate:
    return AdviceTemplate(False, f"to prevent the next one, {text}", RUNBOOK, (command,))


_LOGS = "yrnode logs {component}"
_TIMELINE = "yrnode incidents {incident}"

PATTERN_ADVICE = {
    PatternKind.NEIGHBOUR: _suggest(
        "remove the cause of the event before it, which is the likely trigger", _TIMELINE
    ),
    PatternKind.TIME_OF_DAY: _suggest("find the job or the client that runs at that time", "systemctl list-timers"),
    PatternKind.DEVICE: AdviceTemplate(
        True,
        "action needed: the hardware is the likely cause; test that NPU on {node}, and replace it or leave it out",
        RUNBOOK,
        ("npu-smi info", _LOGS),
    ),
    PatternKind.EXHAUSTION: _suggest("raise the limit on {node}, or find what keeps growing", _LOGS),
    PatternKind.UPTIME: _suggest("search for a leak or an expiry; until then, plan an earlier restart", _LOGS),
    PatternKind.EXCEPTION: AdviceTemplate(
        True,
        "action needed: a request is the likely cause, because each start succeeded; find it in the log on {node}, "
        "and stop the client that sends it",
        RUNBOOK,
        (_LOGS,),
    ),
    PatternKind.RANK: _suggest(
        "find what is different about this rank on {node}: devices, links or other programs", _LOGS
    ),
    PatternKind.NODE: _suggest("check the hardware, the network and the other programs of {node}", "journalctl -e"),
    # It comes first only if no node stands out.
    PatternKind.FAULT: _suggest("find the common cause of these incidents; restarts do not remove it", _TIMELINE),
}
"""The advice for each kind of first pattern. Its placeholders are those of `ADVICE`, and the `incident`'s name."""


def describe_pattern(pattern: Pattern) -> str:
    """Describe a pattern, such as "the same rank: rank/serve/1 on b"."""
    return PATTERN_TEXTS[pattern.neighbour or pattern.kind].format(value=pattern.value)
