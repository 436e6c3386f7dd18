"""Find the single points of failure: the nodes whose loss alone causes an outage, or stops restarts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum

from yrnode.model.layout import ETCD_COMPONENT, ROUTER, RouterLayout
from yrnode.model.roles import Failures, Roles

MAX_NAMES = 4
NO_FAILURES = Failures()


class Risk(str, Enum):
    ONLY_ETCD = "only-etcd"
    LAST_QUORUM = "last-quorum"
    ONLY_ROUTER = "only-router"
    LAST_ROUTER = "last-router"
    NO_ADDRESS = "no-address"
    ONLY_REPLICA = "only-replica"
    PREFILL_DECODE = "prefill-decode"
    SHARED_NODE = "shared-node"
    LAST_REPLICA = "last-replica"
    ONLY_SERVICE = "only-service"
    LAST_SERVICE = "last-service"
    NO_BREAKER = "no-breaker"


class RiskEffect(str, Enum):
    OUTAGE = "outage"
    SOME_CLIENTS = "some-clients"
    NO_HEALING = "no-healing"


@dataclass(frozen=True)
class RiskText:
    """The texts about one kind of single point of failure.

    Their placeholders are `{name}` for the groups or the service, and `{down}` for what does not work now.
    """

    effect: RiskEffect
    reason: str
    cure: str


RISK_TEXTS = {
    Risk.ONLY_ETCD: RiskText(RiskEffect.NO_HEALING, "etcd has no other member", "list three nodes in etcd.nodes"),
    Risk.LAST_QUORUM: RiskText(RiskEffect.NO_HEALING, "etcd is down on {down}", "bring it back, or replace the node"),
    Risk.ONLY_ROUTER: RiskText(RiskEffect.OUTAGE, "there is no other router", "set router.nodes and router.address"),
    Risk.LAST_ROUTER: RiskText(
        RiskEffect.OUTAGE, "the router is down on {down}", "bring it back, or replace the node"
    ),
    Risk.NO_ADDRESS: RiskText(
        RiskEffect.SOME_CLIENTS,
        "the routers have no virtual IP",
        "set router.address, unless you use your own load balancer",
    ),
    Risk.ONLY_REPLICA: RiskText(
        RiskEffect.OUTAGE,
        "there is no replica of {name}",
        "add a group on other nodes, and list both in router.groups",
    ),
    Risk.PREFILL_DECODE: RiskText(
        RiskEffect.OUTAGE,
        "requests need {name}",
        "give each role a second group in router.prefill and router.decode",
    ),
    Risk.SHARED_NODE: RiskText(RiskEffect.OUTAGE, "all replicas need it", "move one of {name} to nodes of its own"),
    Risk.LAST_REPLICA: RiskText(
        RiskEffect.OUTAGE, "no replica is serving except {name}", "wait for {down}, or bring it back"
    ),
    Risk.ONLY_SERVICE: RiskText(
        RiskEffect.NO_HEALING, "groups need {name}, which runs nowhere else", "list a second node for the service"
    ),
    Risk.LAST_SERVICE: RiskText(
        RiskEffect.NO_HEALING, "{name} is down on {down}", "bring it back, or replace the node"
    ),
    Risk.NO_BREAKER: RiskText(
        RiskEffect.OUTAGE,
        "without etcd, {name} would stall on the lost cache worker",
        "give the ranks a circuit breaker, or keep three members of etcd running",
    ),
}
SPARES_CURE = "add spares to shorten the outage, because this kind of router cannot fail over to a second group"
NEEDING_MORE_NPUS = (Risk.ONLY_REPLICA, Risk.PREFILL_DECODE)
EFFECT_TEXTS = {
    RiskEffect.OUTAGE: "is an outage",
    RiskEffect.SOME_CLIENTS: "disconnects the clients of its router",
    RiskEffect.NO_HEALING: "stops automatic restarts",
}
_STOPPED_BY_DRAIN = (Risk.ONLY_REPLICA, Risk.PREFILL_DECODE, Risk.SHARED_NODE, Risk.LAST_REPLICA)


@dataclass(frozen=True)
class SinglePoint:
    """The loss of any one of `nodes` has the effect of its risk."""

    risk: Risk
    nodes: tuple[str, ...]
    names: tuple[str, ...] = ()
    down: tuple[str, ...] = ()
    can_fail_over: bool = True
    """See `RouterLayout`."""

    @property
    def effect(self) -> RiskEffect:
        return RISK_TEXTS[self.risk].effect

    @property
    def values(self) -> dict[str, str]:
        return {"nodes": _shorten(self.nodes), "name": _shorten(self.names), "down": _shorten(self.down)}

    @property
    def reason(self) -> str:
        return RISK_TEXTS[self.risk].reason.format_map(self.values)

    @property
    def cure(self) -> str:
        return RISK_TEXTS[self.risk].cure.format_map(self.values) if self.can_fail_over else SPARES_CURE

    @property
    def text(self) -> str:
        """The risk in words, such as "losing n1 stops automatic restarts: etcd has no other member"."""
        subject = _shorten(self.nodes) if len(self.nodes) == 1 else f"one of {_shorten(self.nodes)}"
        return f"losing {subject} {EFFECT_TEXTS[self.effect]}: {self.reason}"


def _shorten(names: Sequence[str]) -> str:
    return ", ".join(names if len(names) <= MAX_NAMES else [*names[: MAX_NAMES - 2], "…", names[-1]])


def find_single_points(roles: Roles, failures: Failures = NO_FAILURES) -> list[SinglePoint]:
    """Return the single points of failure. A cluster with one node has none that is worth naming."""
    if len(roles.nodes) == 1:
        return []
    found = (*_find_routers(roles, failures), *_find_groups(roles, failures), *_find_healing(roles, failures))
    return [point for point in (*found, *_find_cache_stalls(roles, found)) if point.nodes]


def _find_cache_stalls(roles: Roles, found: Sequence[SinglePoint]) -> Iterator[SinglePoint]:
    """Yield the members of etcd whose loss stalls the groups without a circuit breaker.

    A dead worker is dropped only through etcd. Nodes whose loss is an outage anyway are not named again.
    """
    outages = {node for point in found if point.effect is RiskEffect.OUTAGE for node in point.nodes}
    members = (node for point in found if point.risk in (Risk.ONLY_ETCD, Risk.LAST_QUORUM) for node in point.nodes)
    for node in members:
        stalled = tuple(name for name in roles.groups_without_breaker if node not in roles.groups[name])
        if stalled and node not in outages:
            yield SinglePoint(Risk.NO_BREAKER, (node,), stalled)


def _split_nodes(component: str, nodes: Sequence[str], failures: Failures) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the nodes on which the component works, and the others."""
    down = tuple(node for node in nodes if (component, node) in failures.components)
    return tuple(node for node in nodes if node not in down), down


def _find_routers(roles: Roles, failures: Failures) -> Iterator[SinglePoint]:
    up, down = _split_nodes(ROUTER, roles.router.nodes, failures)
    if len(roles.router.nodes) <= 1:
        yield SinglePoint(Risk.ONLY_ROUTER, roles.router.nodes)
    elif len(up) == 1:
        yield SinglePoint(Risk.LAST_ROUTER, up, down=down)
    elif not roles.router.address:
        yield SinglePoint(Risk.NO_ADDRESS, up)


def _find_groups(roles: Roles, failures: Failures) -> Iterator[SinglePoint]:
    router = roles.router
    # Without a router, every group is needed.
    names = tuple(name for name in router.groups or roles.groups if len(router.get_pool(name)) == 1)
    for risk in (Risk.PREFILL_DECODE, Risk.ONLY_REPLICA):
        own = tuple(name for name in names if _classify_needed_group(name, router) is risk)
        nodes = tuple(dict.fromkeys(node for name in own for node in roles.groups[name]))
        yield SinglePoint(risk, nodes, own, can_fail_over=router.can_fail_over)
    for replicas in router.replica_sets:
        shared = _list_common_nodes(replicas, roles)
        yield SinglePoint(Risk.SHARED_NODE, shared, replicas)
        if working := tuple(name for name in replicas if name not in failures.groups):
            nodes = tuple(node for node in _list_common_nodes(working, roles) if node not in shared)
            down = tuple(name for name in replicas if name in failures.groups)
            yield SinglePoint(Risk.LAST_REPLICA, nodes, working, down)


def _classify_needed_group(name: str, router: RouterLayout) -> Risk:
    return Risk.PREFILL_DECODE if router.is_stage(name) else Risk.ONLY_REPLICA


def _list_common_nodes(groups: Sequence[str], roles: Roles) -> tuple[str, ...]:
    common = set.intersection(*(set(roles.groups[name]) for name in groups))
    return tuple(node for node in roles.groups[groups[0]] if node in common)


def _find_healing(roles: Roles, failures: Failures) -> Iterator[SinglePoint]:
    up, down = _split_nodes(ETCD_COMPONENT, roles.etcd, failures)
    if len(roles.etcd) == 1:
        yield SinglePoint(Risk.ONLY_ETCD, roles.etcd)
    elif len(up) == len(roles.etcd) // 2 + 1:
        yield SinglePoint(Risk.LAST_QUORUM, up, down=down)
    for name, nodes in roles.services.items():
        up, down = _split_nodes(name, nodes, failures)
        if len(nodes) == 1:
            yield SinglePoint(Risk.ONLY_SERVICE, nodes, (name,))
        elif len(up) == 1:
            yield SinglePoint(Risk.LAST_SERVICE, up, (name,), down)


def describe_drain(node: str, points: Sequence[SinglePoint], *, stops_ranks: bool) -> list[str]:
    """Return what it costs to drain the node, and then to switch it off. `stops_ranks`: they are not stopped yet."""
    own = [point for point in points if node in point.nodes]
    steps = [("this drain", point) for point in own if point.risk in _STOPPED_BY_DRAIN and stops_ranks]
    steps += [(f"switching {node} off", point) for point in own if point.risk not in _STOPPED_BY_DRAIN]
    return [f"{step} {EFFECT_TEXTS[p.effect].replace('outage', 'OUTAGE')}: {p.reason}" for step, p in steps]
