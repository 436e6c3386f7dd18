"""The headline: whether the cluster serves, and which parts are the reason."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum

from yrnode.explain.incidents.additions import is_being_added, replaces_missing_group
from yrnode.explain.incidents.parts import WORKING, Condition, HeadlinePart
from yrnode.model.layout import ROUTER, RouterLayout
from yrnode.model.message import Message, add_remark, join_messages
from yrnode.model.snapshot import Snapshot
from yrnode.model.terms import name_state
from yrnode.model.text import shorten_names
from yrnode.model.units import format_time_span
from yrnode.policy.routing.escalation import FAILURE


class ServingState(str, Enum):
    SERVING = "serving"
    REDUCED = "reduced"
    NOT_SERVING = "not-serving"
    STARTING = "starting"
    STOPPED = "stopped"
    UNKNOWN = "unknown"


_STATES = {
    ServingState.NOT_SERVING: (
        Condition.RESTARTING,
        Condition.RECOVERING,
        Condition.UNHEALTHY,
        Condition.UNANSWERED,
        Condition.UNREACHABLE,
        Condition.FAILED,
    ),
    ServingState.STOPPED: (Condition.STOPPED, Condition.DRAINING),
    ServingState.STARTING: (Condition.STARTING,),
    ServingState.UNKNOWN: (Condition.UNKNOWN,),
}
"""The first state counts for which a required part has one of the conditions."""


@dataclass(frozen=True)
class Headline:
    """Whether the cluster serves, and why not.

    `parts`: those that are the reason for the state. `since`: monotonic seconds, if its beginning is known.
    """

    state: ServingState
    parts: Mapping[str, HeadlinePart]
    since: float | None = None


def list_required_groups(groups: Mapping[str, HeadlinePart], layout: RouterLayout) -> tuple[str, ...]:
    """Return the groups behind the router that requests depend on now: of each pool the working ones, or else all."""
    required: list[str] = []
    for pool in layout.pools:
        working = ([name for name in pool if groups[name].condition is condition] for condition in WORKING)
        required += next(filter(None, working), pool)
    return tuple(required)


def _list_required_parts(parts: Mapping[str, HeadlinePart], snapshot: Snapshot) -> list[str]:
    """Return the parts without which the cluster does not serve.

    Without a router, every group is required. While one model serves, another that is being added is not.
    """
    layout = snapshot.router_layout
    required = [*list_required_groups(parts, layout), ROUTER] if layout.nodes else list(parts)
    working = [name for name in required if parts[name].condition in WORKING]
    if not working or not layout.can_answer_with(working):
        return required
    added = {name for name in required if is_being_added(name, parts[name], snapshot)}
    return [name for name in required if name not in added or replaces_missing_group(name, working, snapshot)]


def evaluate_headline(parts: Mapping[str, HeadlinePart], snapshot: Snapshot) -> Headline:
    """Derive the headline from its `parts`, which are the serving groups and the router."""
    layout = snapshot.router_layout
    required = _list_required_parts(parts, snapshot)
    for state, conditions in _STATES.items():
        if found := {name: parts[name] for name in required if parts[name].condition in conditions}:
            is_outage = state in (ServingState.NOT_SERVING, ServingState.STOPPED)
            times = (_find_last_loss(name, parts, layout) if is_outage else parts[name].since for name in found)
            return Headline(state, found, _find_earliest(times))
    unready = {name: part for name, part in parts.items() if part.condition is not Condition.READY or part.detail}
    since = _find_earliest(part.since for part in unready.values())
    lacks_only_etcd = not snapshot.cluster_synced and not snapshot.etcd_search.lost_members
    if lacks_only_etcd and {part.condition for part in unready.values()} == {Condition.UNKNOWN}:
        # Nothing is known to be down, and the nodes without a router show the same.
        return Headline(ServingState.UNKNOWN, unready, since)
    return Headline(ServingState.REDUCED if unready else ServingState.SERVING, unready, since)


def _find_last_loss(name: str, parts: Mapping[str, HeadlinePart], layout: RouterLayout) -> float | None:
    """Return when the last replica of this group, or the last router, was lost. Requests were served until then."""
    is_router = name == ROUTER
    names = [other for other in parts if other.partition(" on ")[0] == ROUTER] if is_router else layout.get_pool(name)
    times = [since for other in names if (since := parts[other].since) is not None]
    return max(times) if len(times) == len(names) else None


def _find_earliest(times: Iterable[float | None]) -> float | None:
    return min((time for time in times if time is not None), default=None)


def describe_headline(headline: Headline, now: float | None = None) -> str:
    """Return the headline's text, such as "NOT SERVING for 12 s: serve is restarting".

    Without `now`, the duration is left out.
    """
    title = name_state(headline.state.name.replace("_", " "))
    duration = (
        ""
        if headline.since is None or now is None
        else Message(" for {}", "，已持续 {}", format_time_span(now - headline.since))
    )
    match headline.state:
        case ServingState.SERVING:
            return title
        case ServingState.STARTING:
            return Message("{}: {}", "{}：{}", title, shorten_names(list(headline.parts)))
        case ServingState.UNKNOWN:
            return Message("{}: {}{}", "{}：{}{}", title, _join_details(headline), duration)
    return Message("{}{}: {}", "{}{}：{}", title, duration, describe_parts(headline))


def describe_parts(headline: Headline) -> str:
    """Describe the parts of the headline, such as "green is draining (kernel update)"."""
    parts = shorten_names([_describe_part(name, part.condition) for name, part in headline.parts.items()])
    detail = _join_details(headline)
    return add_remark(parts, detail)


def _describe_part(name: str, condition: Condition) -> str:
    if name == ROUTER and condition is Condition.UNANSWERED:
        return FAILURE
    return (
        Message("{} has failed", "{} 已失败", name)
        if condition is Condition.FAILED
        else Message("{} is {}", "{} {}", name, name_state(condition))
    )


def _join_details(headline: Headline) -> str:
    return join_messages("; ", dict.fromkeys(part.detail for part in headline.parts.values() if part.detail))
