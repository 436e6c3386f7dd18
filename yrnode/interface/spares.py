"""Spare nodes, and the replacement of a node."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class ReplacementPlanJson(TypedDict):
    old: Annotated[str, Doc("the node that loses its roles")]
    new: Annotated[str, Doc("the spare that takes over the roles")]
    components: Annotated[list[str], Doc("the components that move to the spare")]
    groups: Annotated[list[str], Doc("the groups whose ranks move to the spare")]
    interrupted: Annotated[list[str], Doc("serving groups that restart")]
    has_outage: Annotated[bool, Doc("the replacement causes an outage")]
    moves_only_router: Annotated[bool, Doc("the cluster's only router moves to the spare")]
    is_present: Annotated[bool, Doc("yrnode runs on the old node")]
    needs_drain: Annotated[
        bool, Doc("the old node's ranks must stop first; repeat the request until they have stopped")
    ]
    replaced: Annotated[bool, Doc("the replacement is stored in etcd")]


class LostNodeJson(TypedDict):
    spare: Annotated[str, Doc("the spare that would take over; empty if none is available")]
    due_in_s: Annotated[int | None, Doc("seconds until the automatic failover; null if `obstacle` is set")]
    obstacle: Annotated[str, Doc("what prevents the automatic failover")]
    can_replace: Annotated[bool, Doc("`yrnode replace` would be accepted now")]


class SparesJson(TypedDict):
    nodes: Annotated[
        dict[str, str], Doc("why each spare is unavailable, keyed by spare; empty for an available spare")
    ]
    successors: Annotated[
        dict[str, str], Doc("the node that took over the roles, keyed by the replaced node of the current revision")
    ]
    lost: Annotated[dict[str, LostNodeJson], Doc("the absent nodes that have roles")]
