"""The cause of an action, an incident or a problem. Log, events, status and metrics all show the same cause."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.formats import OpenEnum
from yrnode.model.limits import Count, Delay, Name, Text, truncate_fields
from yrnode.model.message import Message, add_remark, place_on_node, remove_auxiliary

MAX_DETAIL_LENGTH = 300
"""The length limit of a cause's detail. Redact a text before you cut it, because half a secret is not recognized."""


class Reason(OpenEnum):
    """The kind of a cause. Decisions depend on it, and metrics have it as a label.

    A new one needs a row in `explain/incidents/advice.py`.
    """

    START = "start"  # first start, or a start after a shutdown
    OPERATOR = "operator"  # requested by an operator
    SHUTDOWN = "shutdown"  # yrnode shuts down
    GROUP = "group"  # the group restarts or has failed because of another member
    COUPLED = "coupled"  # a group restarts that this one is coupled with
    EXITED = "exited"  # a process exited without a request
    KILLED = "killed"  # by a signal that yrnode did not send
    OUT_OF_MEMORY = "out-of-memory"  # killed by the kernel; only in reports, no decision depends on it
    RELAY_CRASHED = "relay-crashed"  # one process of a relay has died, and the relay goes on serving
    CHECK_FAILED = "check-failed"  # a check failed as often as its threshold allows
    HUNG = "hung"  # the process runs, but does no work
    MODEL_COLLAPSED = "model-collapsed"  # `rank.answers` gets wrong answers to several probes, or from a cache
    ENGINE_FAULT = "engine-fault"  # an engine reports an exception and stays alive, or does not recover
    START_TIMEOUT = "start-timeout"  # not ready within the start timeout
    START_FAILED = "start-failed"  # exited before it was ready, or could not be launched
    CONFIGURATION = "configuration"  # the configuration cannot work, so there is no retry
    DATA_CORRUPTED = "data-corrupted"  # the data on disk cannot be read
    ETCD_MEMBERSHIP = "etcd-membership"  # this node's etcd member does not belong to the cluster
    ETCD_DATA_LOST = "etcd-data-lost"  # etcd was emptied, replaced or restored from a backup
    SERVICE_FAILED = "service-failed"  # requests through the router fail, although no rank reports a fault
    RING_LOST = "ring-lost"  # a running worker is missing in the ring, or the cache needs other coordinators
    NODE_LOST = "node-lost"  # a machine was powered off, rebooted or cut off from the network
    HOST_KILLED = "host-killed"  # independent processes of a node were killed at once
    DEVICE_BUSY = "device-busy"  # the memory of an NPU is still in use
    PORT_IN_USE = "port-in-use"  # another process took a port during the start
    TASK_LIMIT = "task-limit"  # no more processes or threads can be created
    INSUFFICIENT_MEMORY = "insufficient-memory"  # too little free memory for a start
    WORKER_RESTARTED = "worker-restarted"  # the datasystem worker restarted, and the ranks have to follow
    CLOCK_CHANGED = "clock-changed"  # the wall clock was set, or yrnode did not run for some time
    LEFTOVERS = "leftovers"  # something that a previous instance left prevents a start
    DISK_FULL = "disk-full"  # state or log files cannot be written, whether the disk is full, read-only or faulty
    MOUNT_UNRESPONSIVE = "mount-unresponsive"  # a file system that the component uses does not answer
    INTERNAL_ERROR = "internal-error"  # an exception in yrnode itself
    READY = "ready"  # the startup checks have passed
    RECOVERED = "recovered"  # failing checks pass again
    STOPPED = "stopped"  # all processes of the instance have ended

    # Only of problems, which restart nothing.
    CHECK_WARNING = "check-warning"  # a check fails that does not restart its component by itself
    CHECK_POSTPONED = "check-postponed"  # a check has not passed with its stricter new settings
    DAEMON_ABSENT = "daemon-absent"  # a machine answers, but its yrnode is not registered in etcd
    NODE_CONFLICT = "node-conflict"  # the address or the name of a node is missing or used twice
    NODES_DIFFER = "nodes-differ"  # in their protocol versions, or in the formats that they can read
    REVISION_BLOCKED = "revision-blocked"  # a start waits, because a node cannot run the revision now
    WRONG_IMAGE = "wrong-image"  # a node's image is not that of its replica, or of the revision at its return
    ETCD_UNAVAILABLE = "etcd-unavailable"  # this node cannot read the shared state
    ETCD_MEMBERS_LOST = "etcd-members-lost"  # the machines of so many members are silent that etcd has no quorum
    ETCD_MOVED = "etcd-moved"  # a node outside of this node's `etcd.nodes` runs a later etcd than it uses
    ETCD_OVERLOADED = "etcd-overloaded"  # etcd refuses requests, because it has too many
    ETCD_ERRORS = "etcd-errors"  # etcd can be reached, but requests fail for another reason
    ETCD_FULL = "etcd-full"  # etcd rejects writes
    NOT_ROUTED = "not-routed"  # the router does not pass requests to a ready group
    NO_REMEDY = "no-remedy"  # requests through the router fail, and no further remedy is tried
    PAUSED = "paused"  # an operator has paused healing
    REPEATED_FAILURES = "repeated-failures"  # several failures without a stable period
    RESTART_LIMIT = "restart-limit"  # there are no more restarts until an operator requests one
    RECOVERING = "recovering"  # the engines of a group recover without a restart
    SCALED_DOWN = "scaled-down"  # a group serves without the ranks that it has lost
    SLOW_RECOVERY = "slow-recovery"  # a stop or a start takes much longer than usual

    # Further problems. Add a new one at the end.
    NOT_ANSWERING = "not-answering"  # a rank gives no answers or only errors, and is not restarted yet
    ASLEEP = "asleep"  # an operator has put the engines of a rank to sleep, or has paused them
    RESOURCE_LOW = "resource-low"  # open files, memory, disk space or another resource is nearly used up
    WRONG_ANSWERS = "wrong-answers"  # a rank fails probes that its model has passed
    HOST_FAULT = "host-fault"  # a component cannot start, and a check of the host has found a possible cause
    HOST_CHANGED = "host-changed"  # a periodic check of the host has found what will end or prevent the service
    DEGRADED = "degraded"  # yrnode has dropped something, or fails to do something again and again
    START_STUCK = "start-stuck"  # a starting process answers, but one of its checks keeps failing
    LOGGED_ERROR = "logged-error"  # an error in a log that may explain such a start
    FEATURE_FAILS = "feature-fails"  # a feature of a rank has repeated errors, or has had errors since its start
    SLOW_REPLICA = "slow-replica"  # much slower than its equals under a like load
    IDLE_REPLICA = "idle-replica"  # without requests, while a replica has a queue
    ROUTER_BUSY = "router-busy"  # the sample proxy takes no rank back while it counts unfinished requests
    OVERLOAD = "overload"  # the ranks have no room, or a relay has reached a limit of its own
    DEADLY_REQUEST = "deadly-request"  # the relays refuse a request that has crashed engines
    FOREIGN_BACKEND = "foreign-backend"  # the router has had a backend that yrnode has not added
    NOTIFY_FAILED = "notify-failed"  # a notification was not accepted, or cannot be sent
    RESTART_WITHHELD = "restart-withheld"  # a restart is due, and `restarts.only_exits` leaves it to an operator
    NO_BREAKER = "no-breaker"  # a rank uses the external cache without the circuit breaker that it should have
    HANDOFF_FAILED = "handoff-failed"  # the relay cannot hand a prompt from prefill to decode
    RANK_UNREACHABLE = "rank-unreachable"  # a router cannot connect to a rank that is healthy on its own node
    DEPLOYING = "deploying"  # `yrnode deploy` has stopped a node to replace its container
    DEPLOY_UNFINISHED = "deploy-unfinished"  # that deployment has ended, and the node has not started again
    KEY_COLLISION = "key-collision"  # a rank may load the cached blocks of a group with another model or settings
    POOR_RESPONSES = "poor-responses"  # far more responses of a replica are empty, short or broken than of its equals
    REJECTING_REPLICA = "rejecting-replica"  # it rejects requests that a replica with equal settings accepts
    REFUSED_SETTINGS = "refused-settings"  # a file that has served has settings that a first start would refuse
    UNPROTECTED = "unprotected"  # a running rank lacks a plug-in's protection against wrong responses
    CACHE_KEYS = "cache-keys"  # a worker runs without its access keys, or a client with other ones
    SHARED_CACHE = "shared-cache"  # a running rank cannot give each API key its own prefix cache
    VIRTUAL_IP = "virtual-ip"  # no node holds the virtual IP, or several do
    NO_COORDINATOR = "no-coordinator"  # a worker cannot start, because too few coordinators accept connections
    WRONG_DATASYSTEM = "wrong-datasystem"  # the installed release does not fit yrnode's flags, or the other nodes
    ETCD_MEMBERS_REJECTED = "etcd-members-rejected"  # they refuse the connections between them
    UNREADABLE_KEYS = "unreadable-keys"  # a file of the named keys is damaged, and is not repaired yet
    PORT_FILTER = "port-filter"  # it cannot be installed, was removed, or does not recognize a process
    DROPPED_CONNECTIONS = "dropped-connections"  # the port filter has kept another host from an inner port


class Variant(OpenEnum):
    """A special case of a reason, which has another remedy. It has a row in `VARIANTS` of the advice."""

    SURVIVOR = "survivor"  # of `leftovers`: a process did not exit after SIGKILL
    LEFT_FILES = "left_files"  # of `resource-low`: files of dead ranks fill /dev/shm
    LOST_HITS = "lost_hits"  # of `slow-replica`: it has lost its prefix cache hits


COUNTED_REASONS = frozenset(
    {
        Reason.EXITED,
        Reason.KILLED,
        Reason.OUT_OF_MEMORY,
        Reason.CHECK_FAILED,
        Reason.HUNG,
        Reason.MODEL_COLLAPSED,
        Reason.ENGINE_FAULT,
        Reason.START_TIMEOUT,
        Reason.START_FAILED,
        Reason.CONFIGURATION,
        Reason.WRONG_DATASYSTEM,
        Reason.DATA_CORRUPTED,
        Reason.ETCD_MEMBERSHIP,
        Reason.RING_LOST,
    }
)
"""The reasons that count as a component's failure. Each such failure lengthens the delay before the next restart."""

FAILURE_REASONS = COUNTED_REASONS | {
    Reason.ETCD_DATA_LOST,
    Reason.NODE_LOST,
    Reason.HOST_KILLED,
    Reason.SERVICE_FAILED,
}

REJECTIONS = frozenset({Reason.CONFIGURATION, Reason.WRONG_DATASYSTEM})
"""A program has rejected its settings, so another attempt cannot succeed."""

START_FAILURES = frozenset({Reason.START_FAILED, Reason.START_TIMEOUT})

HOST_PROBLEMS = frozenset(
    {
        Reason.DEVICE_BUSY,
        Reason.PORT_IN_USE,
        Reason.TASK_LIMIT,
        Reason.INSUFFICIENT_MEMORY,
        Reason.LEFTOVERS,
        Reason.DISK_FULL,
        Reason.PORT_FILTER,
        Reason.INTERNAL_ERROR,
    }
)
"""The reasons for a failed start that are not the component's fault. It is retried, and no failure is counted."""


@dataclass(frozen=True)
class Cause:
    """The reason for an action, an incident or a problem, and the component or node that caused it.

    With a `component` or a `node`, `message` is what happened to it, so that `describe` can put its name in front:
    "was killed by SIGKILL". `node` is empty for this node. `detail` is what was seen, such as the last line of a log.
    `stalled_s`: only for a hang that may have been long work, the limit that it has reached.
    `worked_s`: only for a start that was still working, the limit that it has reached.
    `is_symptom`: a fault of any other rank of the group has the same effect, such as a timeout.
    `still_answers`: the ranks still serve requests that do not need the external cache.
    `error`: the name of the error that a rank's output shows (`known_errors.py`).
    `at_task_limit`: the kernel has refused new threads at that time.
    `failed_starts`: how many starts of a group have failed in a row without an explanation, including this one
    (`policy/group/failed_starts.py`).
    """

    reason: Reason
    message: Text
    detail: Text = ""
    component: Name = ""
    node: Name = ""
    stalled_s: Delay = 0.0
    exit_code: Count | None = None
    signal: Count | None = None
    is_symptom: bool = False
    still_answers: bool = False
    error: Name = ""
    worked_s: Delay = 0.0
    failed_starts: Count = 0
    at_task_limit: bool = False
    variant: Variant | None = None

    def __post_init__(self) -> None:
        truncate_fields(self, "message", "detail")

    @property
    def is_failure(self) -> bool:
        return self.reason in FAILURE_REASONS

    @property
    def is_problem(self) -> bool:
        """Whether this is a failure, or a problem of the host that does not count as one."""
        return self.is_failure or self.reason in HOST_PROBLEMS

    @property
    def culprit(self) -> str:
        """The component or node that caused it: "rank/serve/1 on b"."""
        if not self.component:
            return self.node and Message("node {}", "节点 {}", self.node)
        return place_on_node(self.component, self.node) if self.node else self.component

    def describe(self, target: str = "") -> str:
        """Return a text such as "rank/serve/1 on b was killed", without the name if the `target` is the culprit."""
        if self.culprit and not (target and self.component == target):
            return self.culprit + " " + self.message
        return remove_auxiliary(self.message)

    def describe_with_detail(self, target: str = "") -> str:
        return add_remark(self.describe(target), self.detail)

    __str__ = describe_with_detail
