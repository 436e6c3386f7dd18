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
    detail: Annotated[str, Doc("the reason for this state")]


class ServiceJson(TypedDict):
    state: Annotated[str, Doc("the service state, as clients experience it", ServingState)]
    headline: Annotated[str, Doc("the first line of `yrnode status`")]
    is_planned: Annotated[bool, Doc("a command, and no fault, is why the service is interrupted or reduced")]
    since: Annotated[str | None, Doc("when this state began")]
    parts: Annotated[dict[str, ServicePartJson], Doc("the groups, and the router, that cause this state")]
    paused: Annotated[dict[str, str], Doc("when each paused target was paused, keyed by target")]
    remaining_s: Annotated[float | None, Doc("the expected time until a start finishes")]


class ClusterGroupJson(TypedDict):
    state: Annotated[str, Doc("the condition of the group", Condition)]
    generation: Annotated[int | None, Doc("the group's generation")]
    revision: Annotated[int | None, Doc("the running revision")]
    incident: Annotated[str | None, Doc("the name of the group's open incident")]


class NodeJson(TypedDict):
    state: Annotated[str, Doc("the state of the node's daemon", ("up", "absent", "fenced", "unknown"))]
    is_stopped: Annotated[bool, Doc("an operator has stopped or drained the node")]
    phases: Annotated[dict[str, str], Doc("the node's phase in each group, keyed by group")]
    problems: Annotated[list[str], Doc("the reason codes of the node's problems")]


class ClusterRouterJson(TypedDict):
    state: Annotated[str, Doc("the router's condition", Condition)]
    detail: Annotated[str, Doc("why the router is stopped, unknown or unreachable")]
    holds_address: Annotated[bool, Doc("the router's node reports that it holds the virtual IP (`router.address`)")]


class ClusterStatusJson(TypedDict):
    service: Annotated[ServiceJson, Doc("whether the cluster serves")]
    incidents: Annotated[list[OpenIncidentJson], Doc("the open incidents")]
    problems: Annotated[list[ProblemJson], Doc("current problems other than the incidents")]
    repetitions: Annotated[list[RepetitionJson], Doc("faults that recurred in the last 24 hours, newest first")]
    single_points: Annotated[list[SinglePointJson], Doc("the single points of failure, as of now")]
    cluster_groups: Annotated[dict[str, ClusterGroupJson], Doc("all groups of the cluster")]
    nodes: Annotated[dict[str, NodeJson], Doc("all nodes of the cluster")]
    routers: Annotated[dict[str, ClusterRouterJson], Doc("all routers of the cluster, by node")]
    router_address: Annotated[str | None, Doc("`router.address` of the cluster file")]


class WriteRejectionJson(TypedDict):
    since: Annotated[str, Doc("since when etcd rejects writes")]
    detail: Annotated[str, Doc("the reason for this state")]
    advice: Annotated[list[str], Doc("suggested commands")]


class EtcdJson(TypedDict):
    available: Annotated[bool, Doc("etcd responds to this node")]
    since: Annotated[str, Doc("when `available` last changed")]
    write_rejection: Annotated[WriteRejectionJson | None, Doc("set while etcd rejects writes")]
    postponed: Annotated[list[str], Doc("the actions that are postponed until etcd is available")]
    postponed_reason: Annotated[str, Doc("why the actions are postponed")]
    postponed_since: Annotated[str | None, Doc("since when the actions are postponed")]


class CheckJson(TypedDict):
    status: Annotated[str, Doc("the last result; `unknown` also if nothing was tested", CheckStatus)]
    is_awaited: Annotated[bool, Doc("the check has neither passed yet, nor reported that it cannot test")]
    detail: Annotated[str, Doc("details of the last result")]
    age_s: Annotated[float | None, Doc("the time since the check last ran")]
    duration_s: Annotated[float | None, Doc("the duration of the last run")]
    consecutive_failures: Annotated[int, Doc("failed runs since the last successful one")]
    failing: Annotated[bool, Doc("`consecutive_failures` has reached the check's threshold")]
    failure_periods: Annotated[int, Doc("how many times the check has started failing")]
    run_count: Annotated[int, Doc("the total number of runs")]
    unknown_count: Annotated[int, Doc("the number of runs with the result `unknown`")]


class UnprovenJson(TypedDict):
    feature: Annotated[str, Doc("a feature that the cluster file enables, such as `external cache`")]
    error: Annotated[str, Doc("a recent error of the feature, or empty")]
    error_age_s: Annotated[float | None, Doc("the time since the last error")]
    is_lasting: Annotated[bool, Doc("the errors are persistent: they began at startup, or have recurred")]


class ProgressJson(TypedDict):
    operation: Annotated[str, Doc("the operation in progress", ("start", "stop", "clean"))]
    elapsed_s: Annotated[float, Doc("the time since the operation began")]
    typical_s: Annotated[float | None, Doc("the typical startup time")]
    activity: Annotated[str, Doc("the current activity of a starting rank")]
    percent: Annotated[int | None, Doc("the progress of `activity`, in percent")]
    limit_s: Annotated[
        float | None, Doc("the `elapsed_s` at which a component's start times out, unless it makes further progress")
    ]
    max_limit_s: Annotated[
        float | None, Doc("how far progress can extend `limit_s`; null until the start is past its first limit")
    ]
    is_slow: Annotated[bool, Doc("the operation is taking much longer than usual")]


class StandbyJson(TypedDict):
    state: Annotated[str, Doc("whether the standby process is ready to become the rank", StandbyState)]
    pid: Annotated[int | None, Doc("the PID of the standby process")]
    memory_bytes: Annotated[int | None, Doc("the memory usage of the standby process")]


class LastFailureJson(TypedDict):
    at: Annotated[str, Doc("when the component failed")]
    reason: Annotated[str, Doc("the reason, as in events")]
    message: Annotated[str, Doc("a description of the fault")]
    detail: Annotated[str, Doc("diagnostic details, such as the last log line")]


class ComponentFaultJson(TypedDict):
    kind: Annotated[str, Doc("the kind, as in problems")]
    text: Annotated[str, Doc("a description of the fault")]
    since: Annotated[str, Doc("when the fault began")]


class ComponentSummaryJson(TypedDict):
    tier: Annotated[str, Doc("the component's tier", Tier)]
    state: Annotated[str, Doc("the component's state", ComponentState)]
    generation: Annotated[int, Doc("the group generation in which the component started")]
    restarts: Annotated[int, Doc("the component's restart count")]
    reason: Annotated[str, Doc("why the component is in this state, and what it is waiting for")]
    start_duration_s: Annotated[float | None, Doc("the duration of the last start")]


class ComponentJson(ComponentSummaryJson):
    pid: Annotated[int | None, Doc("the PID of the main process")]
    instance: Annotated[str, Doc("an ID that is new at each start")]
    since: Annotated[str, Doc("when the component entered its state")]
    failures: Annotated[int, Doc("the failure count, which determines the restart backoff")]
    checks: Annotated[dict[str, CheckJson], Doc("the component's health checks, keyed by name")]
    not_tested: Annotated[
        str, Doc("`not tested, because …` if a part of the component is unknown to yrnode, otherwise empty")
    ]
    unproven: Annotated[list[UnprovenJson], Doc("a rank's features that are failing, or not yet confirmed to work")]
    group: Annotated[str | None, Doc("the name of the group")]
    standby: Annotated[StandbyJson | None, Doc("the standby process for the rank's next start")]
    should_run: Annotated[bool, Doc("false if stopped by an operator")]
    waiting_for: Annotated[list[str], Doc("the conditions that block the component's start")]
    typical_start_s: Annotated[float | None, Doc("the typical startup time")]
    progress: Annotated[ProgressJson | None, Doc("the progress of an ongoing start or stop")]
    last_failure: Annotated[LastFailureJson | None, Doc("the component's last failure")]
    fault: Annotated[ComponentFaultJson | None, Doc("the current fault that the component's state or checks show")]


class WeightsJson(TypedDict):
    size_bytes: Annotated[int, Doc("the size of the weights")]
    resident_bytes: Annotated[int | None, Doc("the size of the weights that are in the page cache")]
    limit_bytes: Annotated[int | None, Doc("the read-ahead limit of the last start")]
    is_reading: Annotated[bool, Doc("the weights are being read ahead into the page cache")]
    error: Annotated[str, Doc("why the weights cannot be read")]


class GroupJson(TypedDict):
    generation: Annotated[int, Doc("the generation of the group")]
    state: Annotated[str, Doc("the state in the group record", GroupState)]
    phases: Annotated[dict[str, str], Doc("each node's phase in the group, keyed by node")]
    cause: Annotated[str, Doc("why the group is not serving")]
    waiting_for: Annotated[list[str], Doc("what the group is waiting for to become ready")]
    members: Annotated[list[str], Doc("the group's components on this node")]
    weights: Annotated[WeightsJson | None, Doc("the group's weights on this node")]
    lost_ranks: Annotated[list[str], Doc("failed ranks that the group runs without after a recovery")]
    should_run: Annotated[bool, Doc("false if stopped by an operator")]
    failures: Annotated[int, Doc("the failure count, which determines the restart backoff")]
    backoff_s: Annotated[float, Doc("the delay before this generation starts")]
    typical_start_s: Annotated[float | None, Doc("the typical startup time")]
    progress: Annotated[ProgressJson | None, Doc("the progress of an ongoing start or stop")]


class PeerJson(TypedDict):
    up: Annotated[bool | None, Doc("the node is registered; null while etcd is unavailable")]
    absent_since: Annotated[str | None, Doc("since when the node has been absent")]
    connection: Annotated[str | None, Doc("for an absent node, the result of connecting to its ranks")]
    fenced: Annotated[bool, Doc("an operator has declared the node powered off")]
    version: Annotated[str | None, Doc("the node's yrnode version")]
    api: Annotated[str | None, Doc("the address of the node's HTTP API")]
    differences: Annotated[list[str], Doc("how the peer differs from this node")]
    clock_offset_s: Annotated[float | None, Doc("how far the peer's clock is ahead of this node's")]


class OperatorCommandJson(TypedDict):
    verb: Annotated[str, Doc("`stop` or `drain`")]
    note: Annotated[str, Doc("the text of the command's `--reason`")]


class OperatorRequestJson(TypedDict):
    should_run: Annotated[bool, Doc("false after a stop")]
    paused: Annotated[bool, Doc("automatic starts, stops and restarts are suspended")]
    requested_by: Annotated[str, Doc("the user that made the request")]
    reason: Annotated[str, Doc("the reason given for the request")]
    requested_at: Annotated[str, Doc("when the request was made")]
    command: Annotated[OperatorCommandJson | None, Doc("the `stop` or `drain` command that made the request")]


class BackendJson(TypedDict):
    rank: Annotated[str, Doc("the name of the rank")]
    group: Annotated[str, Doc("the name of the group")]
    node: Annotated[str, Doc("the rank's node")]
    url: Annotated[str, Doc("the rank's URL")]
    role: Annotated[str, Doc("the rank's role, which determines the requests that it receives", Role)]
    state: Annotated[str, Doc("whether the router sends requests to the rank", ("in", "leaving", "out"))]
    desired: Annotated[str, Doc("whether the router should send requests to the rank", Desired)]
    reason: Annotated[str, Doc("the reason for the backend's state")]


class RouterJson(TypedDict):
    kind: Annotated[str, Doc("`router.kind` of the cluster file")]
    url: Annotated[str, Doc("the address of the router")]
    backends: Annotated[list[BackendJson], Doc("the ranks behind the router")]
    unknown_backends: Annotated[
        list[str], Doc("backends that the router has listed since its start, but that are not in the cluster file")
    ]
    error: Annotated[str, Doc("why the router's backends cannot be read or changed")]


class DrainJson(TypedDict):
    since: Annotated[str, Doc("when the drain began")]
    remaining_s: Annotated[float, Doc("the time until unfinished requests are aborted")]
    deregistered: Annotated[bool, Doc("the router has removed the ranks")]
    unfinished_requests: Annotated[
        int | None, Doc("the number of in-flight requests; null if a rank does not report it")
    ]
    detail: Annotated[str, Doc("why the deregistration or the number of in-flight requests is unknown")]
    command: Annotated[OperatorCommandJson | None, Doc("set if a command drains the whole node")]


class FailedTaskJson(TypedDict):
    count: Annotated[int, Doc("consecutive failures of the task")]
    at: Annotated[str, Doc("when the task last failed")]
    error: Annotated[str, Doc("the error in one line")]


class VersionsJson(TypedDict):
    nodes: Annotated[dict[str, list[str]], Doc("the registered nodes, keyed by version, the lowest version first")]


class StatusJson(ClusterStatusJson):
    node: Annotated[str, Doc("the node that sent this response")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    version: Annotated[str, Doc("this node's version of yrnode")]
    started_at: Annotated[str, Doc("when this node's daemon started")]
    startup_settings: Annotated[dict[str, str], Doc("the settings that take effect only when the daemon restarts")]
    at: Annotated[str, Doc("the time of this status")]
    ready: Annotated[bool, Doc("this node's components are ready, and its groups are served")]
    reasons: Annotated[list[str], Doc("why the node is not ready")]
    unready: Annotated[dict[str, str], Doc("`reasons` by component or group. The empty name is the node itself")]
    config: Annotated[ConfigJson, Doc("the current revision, and the rollout state of each target")]
    versions: Annotated[VersionsJson, Doc("the yrnode versions of the nodes")]
    shutting_down: Annotated[bool, Doc("the daemon is shutting down")]
    etcd: Annotated[EtcdJson, Doc("this node's connection to etcd")]
    components: Annotated[dict[str, ComponentJson], Doc("the components of this node")]
    component_nodes: Annotated[
        dict[str, list[str]], Doc("the nodes that run each component of the cluster, keyed by component")
    ]
    groups: Annotated[dict[str, GroupJson], Doc("the groups with a member on this node")]
    node_checks: Annotated[dict[str, CheckJson], Doc("checks of the node itself")]
    peers: Annotated[dict[str, PeerJson], Doc("the other nodes")]
    network_timeout_s: Annotated[float, Doc("`network.timeout` of the cluster file")]
    operator_requests: Annotated[
        dict[str, OperatorRequestJson], Doc("the stops and pauses in effect, keyed by target")
    ]
    router: Annotated[RouterJson | None, Doc("the router, if this node manages it")]
    pending_restarts: Annotated[list[str], Doc("groups whose requested restart has not begun")]
    drain: Annotated[DrainJson | None, Doc("the drain in progress on this node")]
    failed_tasks: Annotated[dict[str, FailedTaskJson], Doc("failing background tasks of the daemon")]
    traffic: NotRequired[Annotated[TrafficJson, Doc("client traffic statistics. Over HTTP only with `traffic=1`")]]


class PageStatusJson(StatusJson):
    cards: Annotated[dict[str, list[CardJson]], Doc("the web page's cards, keyed by language (`en` or `zh`)")]


class ErrorJson(TypedDict):
    error: Annotated[str, Doc("what is wrong and what to do, in one line")]


class LivenessJson(TypedDict):
    alive: Annotated[bool, Doc("the reconcile loop runs")]


class ReadinessJson(TypedDict):
    ready: Annotated[bool, Doc("this node's components are ready, and its groups are served")]
    reasons: Annotated[list[str], Doc("why the node is not ready")]


class RouterProbeJson(TypedDict):
    serving: Annotated[bool, Doc("this node's router is ready, has enough backends, and passes its test request")]
    reasons: Annotated[list[str], Doc("why the router is not serving")]


class LogFilesJson(TypedDict):
    name: Annotated[str, Doc("the component")]
    paths: Annotated[list[str], Doc("the component's log files, oldest first")]
