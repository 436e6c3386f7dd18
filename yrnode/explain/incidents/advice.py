"""What happens next after each kind of cause, and what an operator has to do."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.cause import Reason


@dataclass(frozen=True)
class AdviceTemplate:
    """`runbook`: a heading of docs/runbook.md. Placeholders: `node` and `component` of the cause, `target` for what
    restarts, and `etcd` for the nodes of etcd."""

    action_needed: bool
    text: str
    runbook: str
    commands: tuple[str, ...] = ()


def _wait(text: str, *commands: str) -> AdviceTemplate:
    return AdviceTemplate(False, f"no action needed: {text}", "Why did it restart?", commands)


def _watch(text: str, runbook: str, *commands: str) -> AdviceTemplate:
    return AdviceTemplate(False, f"if this lasts, {text}", runbook, commands)


def _act(text: str, runbook: str, *commands: str) -> AdviceTemplate:
    return AdviceTemplate(True, f"action needed: {text}", runbook, commands)


_LOGS = "yrnode logs {component}"
_RESTART = "yrnode restart {target}"
_RESTARTS = _wait("it restarts by itself; its log is on {node}", _LOGS)
_HELD = "YrnodeComponentHeld"
_FAILED = "YrnodeComponentFailed"
_OFTEN = "YrnodeRestartsOften"
_NO_ANSWERS = "Requests through the router fail"

ADVICE = {
    Reason.EXITED: _RESTARTS,
    Reason.CHECK_FAILED: _RESTARTS,
    Reason.HUNG: _RESTARTS,
    Reason.ENGINE_FAULT: _wait("it restarts by itself; the logs of its ranks show the fault"),
    Reason.RECOVERING: _wait("the engines recover without a restart; if they cannot, {target} restarts by itself"),
    Reason.START_TIMEOUT: _RESTARTS,
    Reason.START_FAILED: _RESTARTS,
    Reason.WORKER_RESTARTED: _RESTARTS,
    Reason.KILLED: _wait(
        "it restarts by itself; the journal of {node} may show what sent the signal", "journalctl -e"
    ),
    Reason.OUT_OF_MEMORY: _wait(
        "it restarts by itself; to prevent the next kill, lower datasystem.shared_memory or raise the memory limit "
        "on {node}"
    ),
    Reason.HOST_KILLED: _wait(
        "everything restarts by itself; the journal or the container runtime of {node} may show why", "journalctl -e"
    ),
    Reason.RECOVERED: _wait("the restart no longer waits for {node}, and continues by itself"),
    Reason.ETCD_DATA_LOST: _wait("it recovers by itself; the cache may start empty"),
    Reason.RING_LOST: _wait("all workers restart by themselves; the cache starts empty"),
    Reason.ETCD_MEMBERSHIP: _watch(
        "check etcd on {etcd}: yrnode replaces a member only while the others have a quorum",
        "How do I replace an etcd member?",
    ),
    Reason.ETCD_UNAVAILABLE: _watch("check {etcd}, where etcd runs, and the network", "YrnodeEtcdUnavailable"),
    Reason.CHECK_WARNING: _watch(
        "read the log on {node}; this check alone restarts nothing", "YrnodeCheckFails", _LOGS
    ),
    Reason.NOT_ANSWERING: _watch(
        "read the log on {node}; the line above shows whether and when {target} restarts", "YrnodeNotServing", _LOGS
    ),
    Reason.ASLEEP: AdviceTemplate(
        False, "it gets no test requests and no restart until you wake it", "YrnodeNotServing"
    ),
    Reason.CHECK_POSTPONED: _watch(
        "correct the settings in the cluster file and apply it", "YrnodeCheckFails", "yrnode config diff"
    ),
    Reason.SLOW_RECOVERY: _watch("see on {node} what it waits for", "YrnodeNodeNotReady", "yrnode status {target}"),
    Reason.INTERNAL_ERROR: _watch(
        "report it with an archive from {node}", "How do I report an internal error?", "yrnode collect"
    ),
    Reason.DEVICE_BUSY: _watch(
        "end the process that holds the NPU on {node}; the start then continues", _HELD, "npu-smi info"
    ),
    Reason.INSUFFICIENT_MEMORY: _watch("free memory on {node}, or lower datasystem.shared_memory", _HELD),
    Reason.PORT_IN_USE: _act("free the port on {node}; the start then continues", _HELD),
    Reason.LEFTOVERS: _act("remove this obstacle on {node}; the start then continues", _HELD),
    Reason.TASK_LIMIT: _act("raise TasksMax or the container's limit of processes on {node}", _HELD),
    Reason.RESOURCE_LOW: _act(
        "raise the limit on {node}; if the use keeps growing, plan a restart before it is reached",
        "YrnodeResourceLow",
    ),
    Reason.DISK_FULL: _act("free space on {node}; yrnode then continues", "The disk is full"),
    Reason.MOUNT_UNRESPONSIVE: _act(
        "repair the mount on {node}; everything then continues", "A mount does not answer"
    ),
    Reason.NODE_LOST: _act(
        "switch on or reconnect {node}; only if it stays off, fence it and roll out a revision without it",
        "A node is lost",
        "yrnode fence {node} --confirm-off",
    ),
    Reason.DAEMON_ABSENT: _act(
        "start yrnode on {node}, or repair its connection to etcd", "YrnodeDown", "systemctl start yrnode"
    ),
    Reason.NODE_CONFLICT: _act(
        "give the name and the address of {node} to exactly one machine", "YrnodeNodeConflict"
    ),
    Reason.NODES_DIFFER: _act(
        "install the same version on all nodes, and restart yrnode there",
        "YrnodeConfigurationDiffers",
        "systemctl restart yrnode",
    ),
    Reason.ETCD_FULL: _act(
        "free space in etcd or grant the missing rights, or nothing can restart", "YrnodeEtcdRejectsWrites"
    ),
    Reason.WRONG_ANSWERS: _act(
        "restart {target}; if the answers stay wrong, check the model's files, the devices of {node} and the cache",
        "A rank gives wrong answers",
        _RESTART,
    ),
    Reason.MODEL_COLLAPSED: _act(
        "yrnode restarts it only once; check the model's files and the devices of {node}, then restart {target}",
        "A rank gives wrong answers",
        _RESTART,
    ),
    Reason.SERVICE_FAILED: AdviceTemplate(
        False, "no action needed: yrnode restarts one part after another until requests are answered", _NO_ANSWERS
    ),
    Reason.NO_REMEDY: _act(
        "find the cause in the logs of the router and its groups, and in the network between them",
        _NO_ANSWERS,
        "yrnode logs router",
        "yrnode verify",
    ),
    Reason.NOT_ROUTED: _act("read the router's log on {node}, then restart it", "YrnodeNotServing", _LOGS, _RESTART),
    Reason.CONFIGURATION: _act(
        "correct the cluster file, apply it, and roll it out", _FAILED, "yrnode apply", "yrnode rollout"
    ),
    Reason.REVISION_BLOCKED: _act(
        "remove this obstacle on {node}, or apply another revision; the start then continues", _HELD
    ),
    Reason.DATA_CORRUPTED: _act("move the damaged data away on {node}, then restart it there", _FAILED, _RESTART),
    Reason.RESTART_LIMIT: _act("find the cause on {node}, then restart it there", _FAILED, _LOGS, _RESTART),
    Reason.REPEATED_FAILURES: _act(
        "find the cause on {node}; yrnode keeps trying, with growing delays", _OFTEN, _LOGS
    ),
    Reason.SCALED_DOWN: AdviceTemplate(
        False,
        "not urgent: repair the cause on {node}, then plan a restart of {target}, which interrupts its service",
        "YrnodeReduced",
        (_LOGS, _RESTART),
    ),
    Reason.PAUSED: _act(
        "nothing restarts until you end the pause", "YrnodePausedForLong", "yrnode resume {component}"
    ),
    Reason.OPERATOR: AdviceTemplate(
        False,
        "it stays stopped until you start it on {node}",
        "How do I take a node out?",
        ("yrnode start {component}",),
    ),
}
"""`RECOVERED` is for an incident whose lost node has returned or was removed."""

ERROR_ADVICE = {
    "cannot-start": "action needed: it cannot start on {node}: {meaning}; {cure}; yrnode keeps trying, with growing "
    "delays",
    "act": "{advice}; {meaning}; {cure}",
    "wait": "{advice}; {meaning}; if this repeats, {cure}",
}
"""For a cause with an error of `model/known_errors.py`. `advice` is that for its reason."""
CANNOT_START = AdviceTemplate(True, ERROR_ADVICE["cannot-start"], "A rank cannot start", (_LOGS, _RESTART))
