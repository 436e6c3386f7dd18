"""The answers of the control socket, except those about revisions."""

from typing import Annotated

from typing_extensions import NotRequired, TypedDict

from yrnode.interface.doc import Doc


class ImpactJson(TypedDict):
    request: Annotated[str, Doc("the request, such as `stop`")]
    target: Annotated[str, Doc("its target")]
    components: Annotated[list[str], Doc("the components of this node that start or stop, in order")]
    untouched: Annotated[list[str], Doc("its other components")]
    cache_users: Annotated[list[str], Doc("those of `untouched` that use a cache worker which stops")]
    cache_notes: Annotated[list[str], Doc("what the groups of all nodes notice while that worker is down")]
    coupled_groups: Annotated[list[str], Doc("groups that restart with the affected ones")]
    applies_without_components: Annotated[bool, Doc("it has an effect also without a component of this node")]
    groups: Annotated[list[str], Doc("groups that are affected as a whole")]
    nodes: Annotated[list[str], Doc("the affected nodes")]
    ranks: Annotated[int, Doc("how many ranks these groups have on all nodes")]
    typical_s: Annotated[float | None, Doc("how long such a start usually takes")]
    unhealthy_components: Annotated[list[str], Doc("what a resume may restart at once")]
    paused: Annotated[list[str], Doc("the targets that were paused before")]
    revision_notes: Annotated[list[str], Doc("remarks on the revision with which it starts")]
    obstacles: Annotated[list[str], Doc("earlier requests that limit its effect")]
    router_hands_over: Annotated[bool, Doc("this node's router is affected, and another one serves")]
    postponed: Annotated[bool, Doc("other nodes and groups follow only when etcd is available")]
    accepted: Annotated[bool, Doc("false for a dry run. An accepted request may not be carried out yet")]
    seq: NotRequired[Annotated[int, Doc("the number of the request's event")]]
    save_error: NotRequired[Annotated[str, Doc("why the request would be lost if yrnode restarted")]]
    unconfirmed_nodes: NotRequired[Annotated[list[str], Doc("nodes that have not confirmed a pause or resume")]]


class ControlImpactJson(ImpactJson):
    drained_groups: Annotated[list[str], Doc("groups that first finish their requests")]
    drain_s: Annotated[float, Doc("for at most this time")]
    unfinished_requests: Annotated[int | None, Doc("null if not known. Only the dry run of a stop counts them")]


class DrainImpactJson(ImpactJson):
    others: Annotated[list[str], Doc("other nodes whose ranks stop too")]
    router: Annotated[list[str], Doc("ranks that are removed from the router")]
    risks: Annotated[list[str], Doc("outages that the drain causes, or switching the node off afterwards")]


class DrillImpactJson(ImpactJson):
    drill: Annotated[str, Doc("the injected fault")]
    detected_by: Annotated[list[str], Doc("the targets of the events that show it")]


class RecordedJson(TypedDict):
    seq: Annotated[int, Doc("the number of the event")]


class LocationJson(TypedDict):
    file: NotRequired[Annotated[str, Doc("the cluster file of the daemon")]]
    state_dir: NotRequired[Annotated[str, Doc("its `state_dir`")]]
    log_dir: NotRequired[Annotated[str, Doc("its `log_dir`")]]
    cluster: Annotated[str, Doc("the name of the cluster")]
    node: Annotated[str, Doc("the name of the node")]
