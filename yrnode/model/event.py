"""What happened on this node, as shown by the log, the events file, the API and the command line."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from yrnode.model.formats import OpenEnum, to_json_data
from yrnode.model.group import GroupOperation, GroupState
from yrnode.model.incident import IncidentSummary
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.limits import Count, WallTime

CONFIG = "configuration"
"""The target of the events about revisions."""


class EventType(OpenEnum):
    """The kinds of events. `phrase` follows the target in the event's line: "rank/serve/0 starting: …"."""

    phrase: str

    def __new__(cls, name: str, phrase: str = "") -> EventType:
        member = str.__new__(cls, name)
        member._value_ = name
        member.phrase = phrase
        return member

    @classmethod
    def _missing_(cls, value: Any) -> EventType | None:
        member = super()._missing_(value)
        if not isinstance(member, EventType):
            return None
        member.phrase = value
        return member

    # of a component
    CLEANING = "cleaning", "removing leftovers before its start"
    STARTING = "starting", "starting"
    READY = "ready", "ready"
    UNHEALTHY = "unhealthy", "unhealthy"
    RECOVERED = "recovered", "healthy again"
    STOPPING = "stopping", "stopping"
    STOPPED = "stopped", "stopped"
    BACKING_OFF = "backing-off", "will start again"
    FAILED = "failed", "failed"
    SUCCESSOR_STARTING = "successor-starting", "starting its successor"
    SUCCESSOR_FAILED = "successor-failed", "keeps serving, because its successor failed"
    PROCESS_REPLACED = "process-replaced", "replaced one of its processes"
    ADOPTED = "adopted", "adopted"
    STARTING_SLOWLY = "starting-slowly", "starting slowly"
    SYSTEM_DETAIL = "system-detail", "system detail"
    CHECK_FAILED = "check-failed", "check failed"
    CHECK_PASSED = "check-passed", "check passes again"

    # of a group
    GROUP_RESTARTING = "group-restarting", "restarting"
    GROUP_STARTING = "group-starting", "starting"
    GROUP_RECOVERING = "group-recovering", "recovering without a restart"
    GROUP_RECOVERED = "group-recovered", "recovered"
    GROUP_FAILED = "group-failed", "failed"
    GROUP_RECORD_RESTORED = "group-record-restored", "record restored"
    GROUP_FAILURES_RESET = "group-failures-reset", "failure count reset"

    # of the configuration
    REVISION_CURRENT = "revision-current", "changed"
    REVISION_REJECTED = "revision-rejected", "rejected on this node"
    REVISION_RESTORED = "revision-restored", "written to etcd again"
    REVISION_CHANGED = "revision-changed", "changes its revision"
    REVISION_RETURNED = "revision-returned", "rolls back to its last good revision"
    # of an incident anywhere in the cluster; the target is its name
    INCIDENT_OPENED = "incident-opened", "incident opened"
    INCIDENT_CORRECTED = "incident-corrected", "culprit corrected"
    INCIDENT_MERGED = "incident-merged", "incident merged"
    INCIDENT_CLOSED = "incident-closed", "incident closed"

    # of the router
    BACKEND_ADDED = "backend-added", "added to the router"
    BACKEND_REMOVED = "backend-removed", "removed from the router"
    RANK_DEREGISTERED = "rank-deregistered", "deregistered from the router"
    DEREGISTRATION_FAILED = "deregistration-failed", "deregistration failed"

    # of the cluster as a whole
    HEADLINE_CHANGED = "headline-changed", "headline changed"
    REMEDY_STARTED = "remedy-started", "gets a remedy"
    REMEDY_HELPED = "remedy-helped", "works again"
    REMEDIES_EXHAUSTED = "remedies-exhausted", "needs an operator"

    # of notifications
    NOTIFICATION_SENT = "notification-sent", "sent"
    NOTIFICATION_FAILED = "notification-failed", "failed"

    # of etcd
    ETCD_AVAILABLE = "etcd-available", "available"
    ETCD_UNAVAILABLE = "etcd-unavailable", "unavailable"
    ETCD_DATA_LOST = "etcd-data-lost", "lost data"
    ETCD_WRITES_REJECTED = "etcd-writes-rejected", "rejects writes"
    ETCD_WRITES_ACCEPTED = "etcd-writes-accepted", "accepts writes again"
    ETCD_CLUSTER_CREATED = "etcd-cluster-created", "creates a new cluster"
    ETCD_MEMBER_STARTING = "etcd-member-starting", "starts with its data"
    ETCD_MEMBER_JOINING = "etcd-member-joining", "joins the cluster"
    ETCD_MEMBER_ADDED = "etcd-member-added", "added to the cluster's members"
    ETCD_MEMBER_PROMOTED = "etcd-member-promoted", "became a voting member"
    ETCD_MEMBER_UPDATED = "etcd-member-updated", "corrected its peer URL"
    ETCD_FOUND = "etcd-found", "found on another node"
    ETCD_MEMBER_REMOVED = "etcd-member-removed", "removed from the cluster's members"
    ETCD_MEMBER_WAITING = "etcd-member-waiting", "waiting"
    ETCD_DATA_SET_ASIDE = "etcd-data-set-aside", "data set aside"

    # of other nodes
    NODE_UNREACHABLE = "node-unreachable", "unreachable"
    NODE_REACHABLE = "node-reachable", "reachable again"
    NODE_REPLACED = "node-replaced", "replaced"

    # of operators' requests
    OPERATOR_START = "operator-start", "start requested"
    OPERATOR_STOP = "operator-stop", "stop requested"
    OPERATOR_RESTART = "operator-restart", "restart requested"
    OPERATOR_APPLY = "operator-apply", "apply requested"
    OPERATOR_ROLLOUT = "operator-rollout", "rollout requested"
    OPERATOR_PAUSE = "operator-pause", "pause requested"
    OPERATOR_RESUME = "operator-resume", "resume requested"
    OPERATOR_FENCE = "operator-fence", "fence requested"
    OPERATOR_RECOVER_ETCD = "operator-recover-etcd", "recovery requested"
    OPERATOR_REPLACE = "operator-replace", "replacement requested"
    OPERATOR_ADD_KEY = "operator-add-key", "API key added"
    OPERATOR_REVOKE_KEY = "operator-revoke-key", "API key revoked"
    OPERATOR_RESTORE = "operator-restore", "backup restored"
    OPERATOR_DRAIN = "operator-drain", "drain requested"
    OPERATOR_CLEAN = "operator-clean", "leftovers removed"
    REQUEST_ACCEPTED = "request-accepted", "request accepted"
    REQUEST_REJECTED = "request-rejected", "request rejected"
    FENCE_REMOVED = "fence-removed", "fence removed"
    DRAINED = "drained", "drained"
    DRAIN_TIMEOUT = "drain-timeout", "drain timed out"
    DRILL = "drill", "drill"

    # of yrnode itself
    NODE_READY = "node-ready", "ready"
    NODE_NOT_READY = "node-not-ready", "not ready"
    NODE_KILLED = "node-killed", "was killed with all its components"
    LEASE_EXPIRED = "lease-expired", "lost its lease in etcd"
    SHUTTING_DOWN = "shutting-down", "shutting down"
    DETACHED = "detached", "detached"
    ACTION_FAILED = "action-failed", "waiting"
    STATE_FILE_PROBLEM = "state-file-problem", "state file problem"
    RECONCILE_FAILED = "reconcile-failed", "internal error"
    TASK_FAILED = "task-failed", "internal error"
    CLOCK_CHANGED = "clock-changed", "clock changed"
    PROTOCOL_MISMATCH = "protocol-mismatch", "protocol versions differ"
    PROTOCOL_MISMATCH_RESOLVED = "protocol-mismatch-resolved", "protocol versions match again"
    API_PORT_IN_USE = "api-port-in-use", "API port in use"
    API_LISTENING = "api-listening", "API listening"
    EVENTS_SKIPPED = "events-skipped", "events skipped"


COMPONENT_EVENTS = {
    ComponentOperation.CLEAN: EventType.CLEANING,
    ComponentOperation.START: EventType.STARTING,
    ComponentOperation.MARK_READY: EventType.READY,
    ComponentOperation.MARK_UNHEALTHY: EventType.UNHEALTHY,
    ComponentOperation.MARK_RECOVERED: EventType.RECOVERED,
    ComponentOperation.START_SUCCESSOR: EventType.SUCCESSOR_STARTING,
    ComponentOperation.STOP: EventType.STOPPING,
    ComponentOperation.FINISH_STOP: EventType.STOPPED,
    ComponentOperation.BACK_OFF: EventType.BACKING_OFF,
    ComponentOperation.FAIL: EventType.FAILED,
}
WRITE_EVENTS = {
    GroupOperation.RESTORE_RECORD: EventType.GROUP_RECORD_RESTORED,
    GroupOperation.RESET_FAILURES: EventType.GROUP_FAILURES_RESET,
}
"""Writes of a record that the writing node reports. For the others, every node reports the new record."""
RECORD_EVENTS = {
    GroupState.STOPPING: EventType.GROUP_RESTARTING,
    GroupState.RUNNING: EventType.GROUP_STARTING,
    GroupState.FAILED: EventType.GROUP_FAILED,
}
"""The event for each state of a new group record, which may come from another node."""


@dataclass(frozen=True)
class Event:
    """One thing that has happened on this node.

    `seq` orders events, also if the wall clock is changed. `at` is wall time in seconds.

    `culprit`, `culprit_node`: the component or the node that caused it, unless that is the target. `incident`: its
    summary, in the events of an incident. `subject`: the check of the node, the path of the mount, or the number of
    the NPU that has failed.
    """

    seq: Count
    at: WallTime
    target: str
    type: EventType
    reason: str
    message: str
    detail: str = ""
    instance: str = ""
    generation: Count = 0
    culprit: str = ""
    culprit_node: str = ""
    incident: IncidentSummary | None = None
    subject: str = ""

    def to_dict(self, with_chinese: bool = False) -> dict[str, Any]:
        """Return the JSON of the events file and of `GET /events`, without empty optional fields."""
        values = to_json_data(self, with_chinese)
        required = ("target", "reason", "message")
        return {name: value for name, value in values.items() if value not in ("", None) or name in required}

    def format_line(self) -> str:
        """Return the event as one line, such as `rank/serve/1 stopping (generation 2): killed by SIGKILL`."""
        generation = f" (generation {self.generation})" if self.generation else ""
        detail = f" [{self.detail}]" if self.detail else ""
        message = f": {self.message}{detail}" if self.message else detail
        return f"{self.target} {self.type.phrase}{generation}{message}"
