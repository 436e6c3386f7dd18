"""The status of the cluster and of this node."""

from typing import Annotated

from typing_extensions import NotRequired, TypedDict

from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.parts import Condition
from yrnode.interface.availability import SinglePointJson
from yrnode.interface.cards import CardJson
from yrnode.interface.doc import Doc
from yrnode.interface.incidents import OpenIncidentJson, ProblemJson, RepetitionJson
from yrnode.interface.revisions import ConfigJson
from yrnode.interface.traffic import TrafficJson
from yrnode.model.check_result import CheckStatus
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.routing import Desired, Role
from yrnode.model.standby import StandbyState


class ServicePartJson(TypedDict):
    state: Annotated[str, Doc("the condition of the group or the router", Condition)]
    detail: Annotated[str, Doc("why")]


class ServiceJson(TypedDict):
    state: Annotated[str, Doc("what requests experience", ServingState)]
    headline: Annotated[str, Doc("the first line of `yrnode status`")]
    since: Annotated[str | None, Doc("when this state began")]
    parts: Annotated[dict[str, ServicePartJson], Doc("the groups, and the router, that cause this state")]
    paused: Annotated[dict[str, str], Doc("by target, since when it is paused")]
    remaining_s: Annotated[float | None, Doc("the expected time until a start finishes")]


class ClusterGroupJson(TypedDict):
    state: Annotated[str, Doc("the condition of the group", Condition)]
    generation: Annotated[int | None, Doc("its generation")]
    revision: Annotated[int | None, Doc("the revision that it runs")]
    incident: Annotated[str | None, Doc("its open incident")]


class NodeJson(TypedDict):
    state: Annotated[str, Doc("whether its daemon is present", ("up", "absent", "fenced", "unknown"))]
    phases: Annotated[dict[str, str], Doc("by group, the phase of the node's part")]
    problems: Annotated[list[str], Doc("the reasons of its problems")]


class ClusterRouterJson(TypedDict):
    state: Annotated[str, Doc("its condition", Condition)]
    detail: Annotated[str, Doc("why it is stopped, unknown or unreachable")]
    holds_address: Annotated[bool, Doc("its node reports that it has `router.address`")]


class ClusterStatusJson(TypedDict):
    service: Annotated[ServiceJson, Doc("whether the cluster serves")]
    incidents: Annotated[list[OpenIncidentJson], Doc("the open incidents")]
    problems: Annotated[list[ProblemJson], Doc("what else is wrong now")]
    repetitions: Annotated[list[RepetitionJson], Doc("faults that recurred in the last 24 hours, newest first")]
    single_points: Annotated[list[SinglePointJson], Doc("the single points of failure, as of now")]
    cluster_groups: Annotated[dict[str, ClusterGroupJson], Doc("all groups of the cluster")]
    nodes: Annotated[dict[str, NodeJson], Doc("all nodes of the cluster")]
    routers: Annotated[dict[str, ClusterRouterJson], Doc("all routers of the cluster, by node")]
    router_address: Annotated[str | None, Doc("`router.address` of the cluster file")]


class WriteRejectionJson(TypedDict):
    since: Annotated[str, Doc("since when etcd rejects writes")]
    detail: Annotated[str, Doc("why")]
    advice: Annotated[list[str], Doc("commands that help")]


class EtcdJson(TypedDict):
    available: Annotated[bool, Doc("etcd responds to this node")]
    since: Annotated[str, Doc("when that last changed")]
    write_rejection: Annotated[WriteRejectionJson | None, Doc("set while etcd rejects writes")]
    postponed: Annotated[list[str], Doc("what waits for etcd")]
    postponed_reason: Annotated[str, Doc("why it waits")]
    postponed_since: Annotated[str | None, Doc("since when")]


class CheckJson(TypedDict):
    status: Annotated[str, Doc("the last result; `unknown` also if nothing was tested", CheckStatus)]
    is_awaited: Annotated[bool, Doc("it has neither succeeded yet, nor found that it cannot test")]
    detail: Annotated[str, Doc("what the check has seen")]
    age_s: Annotated[float | None, Doc("the time since its last run")]
    duration_s: Annotated[float | None, Doc("how long that took")]
    consecutive_failures: Annotated[int, Doc("failed runs since the last successful one")]
    failing: Annotated[bool, Doc("they have reached its threshold")]
    failure_periods: Annotated[int, Doc("how often it has begun to fail")]
    run_count: Annotated[int, Doc("all its runs")]
    unknown_count: Annotated[int, Doc("runs without a result")]


class UnprovenJson(TypedDict):
    feature: Annotated[str, Doc("what the cluster file enables, such as `external cache`")]
    error: Annotated[str, Doc("a recent error for it, or empty")]
    error_age_s: Annotated[float | None, Doc("the time since the last one")]
    is_lasting: Annotated[bool, Doc("the errors began with the start, or have been repeated")]


class ProgressJson(TypedDict):
    operation: Annotated[str, Doc("what is in progress", ("start", "stop", "clean"))]
    elapsed_s: Annotated[float, Doc("for how long")]
    typical_s: Annotated[float | None, Doc("how long a start usually takes")]
    activity: Annotated[str, Doc("what a starting rank does")]
    percent: Annotated[int | None, Doc("how much of that is done")]
    is_slow: Annotated[bool, Doc("it takes much longer than usual")]


class StandbyJson(TypedDict):
    state: Annotated[str, Doc("whether it can become the rank", StandbyState)]
    pid: Annotated[int | None, Doc("its process")]
    memory_bytes: Annotated[int | None, Doc("the memory that it uses")]


class LastFailureJson(TypedDict):
    at: Annotated[str, Doc("when it failed")]
    reason: Annotated[str, Doc("the reason, as in events")]
    message: Annotated[str, Doc("what happened")]
    detail: Annotated[str, Doc("what was seen, such as the last line of a log")]


class ComponentSummaryJson(TypedDict):
    tier: Annotated[str, Doc("the layer of the component", Tier)]
    state: Annotated[str, Doc("its state", ComponentState)]
    generation: Annotated[int, Doc("the generation of its group with which it started")]
    restarts: Annotated[int, Doc("how often it has restarted")]
    reason: Annotated[str, Doc("why it is in this state, and what it waits for")]
    start_duration_s: Annotated[float | None, Doc("how long its last start took")]


class ComponentJson(ComponentSummaryJson):
    pid: Annotated[int | None, Doc("its main process")]
    instance: Annotated[str, Doc("an ID that is new at each start")]
    since: Annotated[str, Doc("when its state began")]
    failures: Annotated[int, Doc("its failure count")]
    checks: Annotated[dict[str, CheckJson], Doc("its checks")]
    not_tested: Annotated[str, Doc("`not tested, because …` if yrnode does not know a part of it, otherwise empty")]
    unproven: Annotated[list[UnprovenJson], Doc("the features of a rank that have not been seen to work, or fail")]
    group: Annotated[str | None, Doc("its group")]
    standby: Annotated[StandbyJson | None, Doc("the process that is prepared to replace it")]
    should_run: Annotated[bool, Doc("no operator has stopped it")]
    waiting_for: Annotated[list[str], Doc("what prevents its start")]
    typical_start_s: Annotated[float | None, Doc("how long its start usually takes")]
    progress: Annotated[ProgressJson | None, Doc("its start or stop in progress")]
    last_failure: Annotated[LastFailureJson | None, Doc("its last failure")]


class WeightsJson(TypedDict):
    size_bytes: Annotated[int, Doc("the size of the weights")]
    resident_bytes: Annotated[int | None, Doc("how much of them is in the page cache")]
    limit_bytes: Annotated[int | None, Doc("how much the last start could read ahead")]
    is_reading: Annotated[bool, Doc("they are being read ahead")]
    error: Annotated[str, Doc("why they cannot be read")]


class GroupJson(TypedDict):
    generation: Annotated[int, Doc("the generation of the group")]
    state: Annotated[str, Doc("the state of its record", GroupState)]
    phases: Annotated[dict[str, str], Doc("by node, the phase of its part")]
    cause: Annotated[str, Doc("why it does not serve")]
    waiting_for: Annotated[list[str], Doc("what it needs until it is ready")]
    members: Annotated[list[str], Doc("its components on this node")]
    weights: Annotated[WeightsJson | None, Doc("its weights on this node")]
    lost_ranks: Annotated[list[str], Doc("ranks without which it continues after a recovery")]
    should_run: Annotated[bool, Doc("no operator has stopped it")]
    failures: Annotated[int, Doc("its failure count")]
    backoff_s: Annotated[float, Doc("the delay before this generation starts")]
    typical_start_s: Annotated[float | None, Doc("how long its start usually takes")]
    progress: Annotated[ProgressJson | None, Doc("its start or stop in progress")]


class PeerJson(TypedDict):
    up: Annotated[bool | None, Doc("the node is registered; null while etcd is unavailable")]
    absent_since: Annotated[str | None, Doc("since when it is not")]
    connection: Annotated[str | None, Doc("while it is absent, the result of connecting to its ranks")]
    fenced: Annotated[bool, Doc("an operator has declared it powered off")]
    version: Annotated[str | None, Doc("its version of yrnode")]
    api: Annotated[str | None, Doc("the address of its HTTP API")]
    differences: Annotated[list[str], Doc("how it differs from this node")]
    clock_offset_s: Annotated[float | None, Doc("how far its clock is from this node's")]


class OperatorCommandJson(TypedDict):
    verb: Annotated[str, Doc("`stop` or `drain`")]
    note: Annotated[str, Doc("the text of its `--reason`")]


class OperatorRequestJson(TypedDict):
    should_run: Annotated[bool, Doc("false after a stop")]
    paused: Annotated[bool, Doc("automatic starts, stops and restarts are suspended")]
    requested_by: Annotated[str, Doc("the user that made the request")]
    reason: Annotated[str, Doc("the reason given for it")]
    requested_at: Annotated[str, Doc("when it was made")]
    command: Annotated[OperatorCommandJson | None, Doc("set if a stop or a drain of 0.4.0 or later has made it")]


class BackendJson(TypedDict):
    rank: Annotated[str, Doc("the name of the rank")]
    group: Annotated[str, Doc("its group")]
    node: Annotated[str, Doc("its node")]
    url: Annotated[str, Doc("its address")]
    role: Annotated[str, Doc("which requests it gets", Role)]
    state: Annotated[str, Doc("whether the router uses it", ("in", "leaving", "out"))]
    desired: Annotated[str, Doc("whether the router should", Desired)]
    reason: Annotated[str, Doc("why")]


class RouterJson(TypedDict):
    kind: Annotated[str, Doc("`router.kind` of the cluster file")]
    url: Annotated[str, Doc("the address of the router")]
    backends: Annotated[list[BackendJson], Doc("the ranks behind it")]
    unknown_backends: Annotated[list[str], Doc("what it lists beyond those of the cluster file")]
    error: Annotated[str, Doc("why its backends cannot be read or changed")]


class DrainJson(TypedDict):
    since: Annotated[str, Doc("when the drain began")]
    remaining_s: Annotated[float, Doc("the time until unfinished requests are aborted")]
    deregistered: Annotated[bool, Doc("the router has removed the ranks")]
    unfinished_requests: Annotated[int | None, Doc("null if a rank does not report them")]
    detail: Annotated[str, Doc("why one of these two is not known")]
    command: Annotated[OperatorCommandJson | None, Doc("set if a command of 0.4.0 or later drains the whole node")]


class FailedTaskJson(TypedDict):
    count: Annotated[int, Doc("consecutive failures of the task")]
    at: Annotated[str, Doc("when it last failed")]
    error: Annotated[str, Doc("the error in one line")]


class VersionsJson(TypedDict):
    reached: Annotated[str, Doc("the version that all nodes have run together. No node may be downgraded below it")]
    reached_at: Annotated[str | None, Doc("when that was first so")]
    nodes: Annotated[dict[str, list[str]], Doc("the present nodes by their version, the lowest one first")]
    waits_for: Annotated[list[str], Doc("during an upgrade, the nodes that are absent or run an older version")]
    postponed: Annotated[list[str], Doc("what waits for these nodes, or for the next start of a group")]


class StatusJson(ClusterStatusJson):
    node: Annotated[str, Doc("the node that responds")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    version: Annotated[str, Doc("this node's version of yrnode")]
    started_at: Annotated[str, Doc("when its daemon started")]
    startup_settings: Annotated[dict[str, str], Doc("by key, the values that change only when the daemon restarts")]
    at: Annotated[str, Doc("the time of this status")]
    ready: Annotated[bool, Doc("this node's components are ready, and its groups are served")]
    reasons: Annotated[list[str], Doc("why it is not ready")]
    unready: Annotated[dict[str, str], Doc("`reasons` by component or group. The empty name is the node itself")]
    config: Annotated[ConfigJson, Doc("the current revision, and what runs it")]
    versions: Annotated[VersionsJson, Doc("which node runs which yrnode")]
    shutting_down: Annotated[bool, Doc("the daemon is ending")]
    etcd: Annotated[EtcdJson, Doc("this node's connection to etcd")]
    components: Annotated[dict[str, ComponentJson], Doc("the components of this node")]
    component_nodes: Annotated[dict[str, list[str]], Doc("by component of the cluster, the nodes that have it")]
    groups: Annotated[dict[str, GroupJson], Doc("the groups with a member on this node")]
    node_checks: Annotated[dict[str, CheckJson], Doc("checks of the node itself")]
    peers: Annotated[dict[str, PeerJson], Doc("the other nodes")]
    network_timeout_s: Annotated[float, Doc("`network.timeout` of the cluster file")]
    operator_requests: Annotated[dict[str, OperatorRequestJson], Doc("by target, the stops and pauses in effect")]
    router: Annotated[RouterJson | None, Doc("the router, if this node manages it")]
    pending_restarts: Annotated[list[str], Doc("groups whose requested restart has not begun")]
    drain: Annotated[DrainJson | None, Doc("the drain that this node carries out")]
    failed_tasks: Annotated[dict[str, FailedTaskJson], Doc("failing background tasks of the daemon")]
    traffic: NotRequired[Annotated[TrafficJson, Doc("the requests of clients. Over HTTP only with `traffic=1`")]]


class PageStatusJson(StatusJson):
    cards: Annotated[dict[str, list[CardJson]], Doc("by language, `en` or `zh`: what the web page shows as cards")]


class ErrorJson(TypedDict):
    error: Annotated[str, Doc("what is wrong and what to do, in one line")]


class LivenessJson(TypedDict):
    alive: Annotated[bool, Doc("the reconcile loop runs")]


class ReadinessJson(TypedDict):
    ready: Annotated[bool, Doc("this node's components are ready, and its groups are served")]
    reasons: Annotated[list[str], Doc("why it is not ready")]


class RouterProbeJson(TypedDict):
    serving: Annotated[bool, Doc("this node's router is ready, has enough backends, and passes its test")]
    reasons: Annotated[list[str], Doc("why not")]


class LogFilesJson(TypedDict):
    name: Annotated[str, Doc("the component")]
    paths: Annotated[list[str], Doc("its log files, oldest first")]
