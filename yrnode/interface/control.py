"""The answers of the control socket, except those about revisions."""

from typing import Annotated

from typing_extensions import NotRequired, TypedDict

from yrnode.interface.doc import Doc


class ImpactJson(TypedDict):
    request: Annotated[str, Doc("the request, such as `stop`")]
    target: Annotated[str, Doc("the target, such as a component or a group")]
    components: Annotated[list[str], Doc("the components of this node that start or stop, in order")]
    untouched: Annotated[list[str], Doc("the components of this node that are not affected")]
    cache_users: Annotated[list[str], Doc("the components in `untouched` that use a cache worker which stops")]
    cache_notes: Annotated[list[str], Doc("the impact on the cluster's groups while the cache worker is down")]
    coupled_groups: Annotated[list[str], Doc("groups that restart with the affected ones")]
    applies_without_components: Annotated[
        bool, Doc("the request has an effect even if it affects no component of this node")
    ]
    groups: Annotated[list[str], Doc("groups that are affected as a whole")]
    nodes: Annotated[list[str], Doc("the affected nodes")]
    ranks: Annotated[int, Doc("the number of ranks in `groups`, across all nodes")]
    typical_s: Annotated[float | None, Doc("the typical startup time")]
    unhealthy_components: Annotated[list[str], Doc("unhealthy components that `resume` may restart immediately")]
    paused: Annotated[list[str], Doc("the targets that were already paused")]
    revision_notes: Annotated[list[str], Doc("notes on the revision that the target starts with")]
    obstacles: Annotated[list[str], Doc("earlier operator requests that limit the effect of this one")]
    router_hands_over: Annotated[
        bool, Doc("this node's router is affected, and a different router serves the clients")
    ]
    postponed: Annotated[bool, Doc("the request reaches other nodes and groups only when etcd is available again")]
    accepted: Annotated[bool, Doc("false for a dry run. An accepted request may not be carried out yet")]
    seq: NotRequired[Annotated[int, Doc("the sequence number of the request's event")]]
    save_error: NotRequired[Annotated[str, Doc("why the request could not be saved; it is lost if yrnode restarts")]]
    unconfirmed_nodes: NotRequired[Annotated[list[str], Doc("nodes that have not confirmed a pause or resume")]]


class ControlImpactJson(ImpactJson):
    drained_groups: Annotated[list[str], Doc("groups that are drained first")]
    drain_s: Annotated[float, Doc("the drain timeout")]
    unfinished_requests: Annotated[
        int | None, Doc("the number of in-flight requests; null if unknown. Only the dry run of a stop counts them")
    ]
    check_notes: Annotated[list[str], Doc("where and why the host checks of a restart were incomplete")]
    successors: Annotated[list[str], Doc("the relays that restart without a stop, by starting a successor first")]


class DrainImpactJson(ImpactJson):
    others: Annotated[list[str], Doc("other nodes whose ranks stop too")]
    router: Annotated[list[str], Doc("ranks that are removed from the router")]
    risks: Annotated[list[str], Doc("outages caused by the drain, or by powering the node off afterwards")]


class DrillImpactJson(ImpactJson):
    drill: Annotated[str, Doc("the injected fault")]
    detected_by: Annotated[list[str], Doc("the targets whose events show that the fault was detected")]


class RecordedJson(TypedDict):
    seq: Annotated[int, Doc("the sequence number of the event")]


class ValidFileJson(TypedDict):
    digest: Annotated[str, Doc("a hash of the file's path and content, and of the daemon's version")]
    host: Annotated[str, Doc("the host of this node's `api.listen` in that file")]
    port: Annotated[int, Doc("its port")]


class LocationJson(TypedDict):
    file: NotRequired[Annotated[str, Doc("the cluster file of the daemon")]]
    state_dir: NotRequired[Annotated[str, Doc("the daemon's `state_dir`")]]
    log_dir: NotRequired[Annotated[str, Doc("the daemon's `log_dir`")]]
    valid_file: NotRequired[Annotated[ValidFileJson, Doc("the last content of the cluster file that was valid")]]
    cluster: Annotated[str, Doc("the name of the cluster")]
    node: Annotated[str, Doc("the name of the node")]
