"""Find the outages that no daemon could observe.

A new daemon derives from the last record of its predecessor what cannot have run on its node in between. The nodes
publish these downtimes. Where they leave no router, or no model with enough groups, nothing could serve.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from yrnode.features.availability.timeline import merge_timelines
from yrnode.model.availability import SUSPECTED, Downtime, Interval, IntervalCause, ServingLevel, Timeline
from yrnode.model.cause import Reason
from yrnode.model.lifecycle import WITH_PROCESS, Tier
from yrnode.model.limits import Name, WallTime
from yrnode.model.message import Message
from yrnode.model.roles import Roles
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components.component import should_run

_PLANNED = (Reason.SHUTDOWN, Reason.OPERATOR)
_CAUSES = {
    Reason.SHUTDOWN: Message("yrnode was shut down", "yrnode 已停止"),
    Reason.OPERATOR: Message("ranks or routers were stopped on request", "rank 或路由已被手动停止"),
    Reason.NODE_LOST: Message("needed nodes were powered off or rebooted", "所需节点已关机或重启"),
    Reason.DAEMON_ABSENT: Message(
        "ranks or routers were down, and no daemon could start them", "rank 或路由未运行，且没有 yrnode 能启动它们"
    ),
}
"""An outage has the first reason that explains it, together with those before."""
_Spans = list[tuple[float, float]]


@dataclass(frozen=True)
class LastRecord:
    """What a daemon leaves for the next one. Times are on the clock of the history."""

    saved_at: WallTime
    observed_at: WallTime
    """The end of its journal."""
    boot: Name
    idle_tiers: Mapping[Tier, Reason]
    has_ended: bool = False
    """The daemon has ended by itself, so its components may have run for any time before the next boot."""
    downtimes: tuple[Downtime, ...] = ()


def find_idle_tiers(snapshot: Snapshot) -> dict[Tier, Reason]:
    """Return why this node's ranks, and its router, have no process."""
    idle = {}
    for tier in (Tier.ENGINE, Tier.ROUTER):
        components = [component for component in snapshot.components.values() if component.tier is tier]
        if not components or any(component.pid and component.state in WITH_PROCESS for component in components):
            continue
        if snapshot.shutting_down:
            idle[tier] = Reason.SHUTDOWN
        elif any(should_run(component, snapshot) for component in components):
            idle[tier] = Reason.DAEMON_ABSENT
        else:
            idle[tier] = Reason.OPERATOR
    return idle


def begin_downtimes(last: LastRecord, boot: str, idle_tiers: Iterable[Tier]) -> list[Downtime]:
    """Return the downtimes that last when a daemon starts. `idle_tiers`: it has adopted no process of them."""
    has_lost_power = last.boot != boot and not last.has_ended
    downtimes = []
    for tier in idle_tiers:
        reason = last.idle_tiers.get(tier)
        if has_lost_power and reason not in _PLANNED:
            reason = Reason.NODE_LOST
        if reason is not None:
            downtimes.append(Downtime(last.saved_at, last.saved_at, tier, reason))
    return downtimes


def find_outages(downtimes: Mapping[str, Sequence[Downtime]], roles: Roles) -> Timeline:
    """Return the times in which nothing could serve. `downtimes`: by node."""
    outages: Timeline = ()
    reasons = set()
    for reason, text in _CAUSES.items():
        reasons.add(reason)
        selected = {node: [d for d in found if d.reason in reasons] for node, found in downtimes.items()}
        cause = IntervalCause(reason.value, text)
        explained = tuple(
            Interval(since, until, ServingLevel.NOT_SERVING, SUSPECTED, reason in _PLANNED, cause)
            for since, until in _find_unserved_spans(selected, roles)
        )
        outages = merge_timelines(outages, explained)
    return outages


def _find_unserved_spans(downtimes: Mapping[str, Sequence[Downtime]], roles: Roles) -> _Spans:
    def list_spans(node: str, tier: Tier) -> _Spans:
        return [(d.since, d.until) for d in downtimes.get(node, ()) if d.tier is tier and d.since < d.until]

    router = roles.router
    groups = {name: _unite(list_spans(node, Tier.ENGINE) for node in nodes) for name, nodes in roles.groups.items()}
    if not router.nodes:
        return _intersect(groups.values())
    pools = {pool: _intersect(groups[name] for name in pool) for pool in router.pools}
    models = [router.select_groups(names) for names in router.models] or [router]
    without_model = _intersect(_unite(pools[pool] for pool in model.pools) for model in models)
    without_router = _intersect(list_spans(node, Tier.ROUTER) for node in router.nodes)
    return _unite([without_model, without_router])


def _unite(parts: Iterable[_Spans]) -> _Spans:
    """Return the times in which any part is down, in order."""
    united: _Spans = []
    for since, until in sorted(span for part in parts for span in part):
        if united and since <= united[-1][1]:
            earlier_since, earlier_until = united.pop()
            united.append((earlier_since, max(earlier_until, until)))
        else:
            united.append((since, until))
    return united


def _intersect(parts: Iterable[_Spans]) -> _Spans:
    """Return the times in which all parts are down. Without parts there are none."""
    common, *others = list(parts) or [[]]
    for part in others:
        overlaps = ((max(since, begin), min(until, end)) for since, until in common for begin, end in part)
        common = _unite([(since, until)] for since, until in overlaps if since < until)
    return common
