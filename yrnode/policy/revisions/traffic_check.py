"""Decide when a rollout has watched an updated group for long enough, and what follows from the relays' evidence.

The commands call this with what their daemon reports, so it needs no facts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.model.traffic_check import (
    PROOF_REQUESTS,
    NewError,
    RelayEvidence,
    ResponseChange,
    TrafficCheck,
    TrafficCheckOptions,
    TrafficEvidence,
)

ENOUGH_REQUESTS = 300
"""If 1 % of the requests use a broken feature, so many include one of them in 95 % of the cases."""
MIN_WATCH_S = 15.0
"""The comparison of responses counts each second once, and needs about ten of them to notice a difference."""
MIN_QUIET_S = 10.0
PENDING_TIMEOUTS = 10
"""A response that is not streamed shows its acceptance only at its end. So many timeouts are waited for that."""
INTENDED_CHANGE = "if this is intended, use --traffic-check off"


@dataclass(frozen=True)
class WatchedGroup:
    name: str
    old_replicas: tuple[str, ...]
    """Its serving replicas that lack the change. Without one, it is compared with the time before the update."""
    restart_s: float = 0.0
    """How long its update has taken."""
    is_earlier: bool = False
    """An earlier step has updated and checked it. It may only now have got the conversations of the drained replica,
    so it is read again, but not waited for."""
    is_last: bool = False
    """All its replicas have passed the check with its change, so only a fault of its own nodes is left to find."""


@dataclass(frozen=True)
class TrafficResult:
    group: WatchedGroup
    summary: str
    """It is empty if there is nothing to report, as for a single group without a relay."""
    requests: int = 0
    warnings: tuple[str, ...] = ()
    failure: str = ""
    """What the group does wrong, if it has to roll back."""

    @property
    def needs_confirmation(self) -> bool:
        """The clients may have changed since the time before, so a difference from it is only reported."""
        return bool(self.warnings and self.group.old_replicas)


def choose_groups(
    updated: Sequence[str],
    earlier: Collection[str],
    replica_sets: Iterable[Sequence[str]],
    restart_s: float,
    lacks_change: Callable[[str, str], bool] = lambda _other, _group: False,
) -> list[WatchedGroup]:
    """Return the groups to watch after a step that has updated some. `replica_sets` have only serving groups.

    `earlier`: those of earlier steps. `lacks_change`: whether such a one has not got all changes of an updated group.
    """
    pools = {name: names for names in replica_sets for name in names}
    watched = []
    for name in updated:
        others = [other for other in pools.get(name, ()) if other not in updated]
        old = [other for other in others if other not in earlier or lacks_change(other, name)]
        watched.append(WatchedGroup(name, tuple(old), restart_s, is_last=bool(others and not old)))
    for name in earlier:
        if not set(pools.get(name, ())).isdisjoint(updated):
            old = [other for other in pools[name] if other not in earlier and other not in updated]
            watched.append(WatchedGroup(name, tuple(old), is_earlier=True))
    return watched


def evaluate_traffic(
    group: WatchedGroup, relays: Sequence[RelayEvidence], options: TrafficCheckOptions, watched_s: float
) -> TrafficResult | None:
    """Return None while the rollout has to wait. `relays` count the requests from the beginning of the watch."""
    result = _evaluate_group(group, relays, options, math.inf if group.is_earlier else watched_s)
    pending = sum(relay.groups[group.name].pending_requests for relay in relays if group.name in relay.groups)
    if result and pending and not result.failure:
        if watched_s < PENDING_TIMEOUTS * options.timeout_s:
            return None
        warning = f"fails {_count_requests(pending)} to which an old replica has not responded yet"
        result = replace(result, summary="the comparison is incomplete", warnings=(*result.warnings, warning))
    if result and group.is_earlier and not result.failure:
        # Its differences from the old replicas are known to the operator.
        is_news = result.warnings and not group.old_replicas
        return replace(result, summary="compared with the time before") if is_news else TrafficResult(group, "")
    return result


def _evaluate_group(
    group: WatchedGroup, relays: Sequence[RelayEvidence], options: TrafficCheckOptions, watched_s: float
) -> TrafficResult | None:
    found = [relay.groups[group.name] for relay in relays if group.name in relay.groups]
    gaps = [_describe_gap(relay) for relay in relays if relay.problem][:1]
    may_return = any(relay.is_transient for relay in relays)
    evidence = _merge_evidence(found)
    proof = [error for error in evidence.errors if len(set(error.requests)) >= PROOF_REQUESTS]
    # The relay that cannot be read may be the one with the clients.
    is_blind = may_return and not evidence.requests
    is_done = not is_blind and (_is_idle(group, evidence, options) or _is_enough(group, evidence, watched_s))
    if not (proof or is_done or watched_s >= options.timeout_s):
        return None
    changes = [*map(_weaken_error, evidence.errors), *evidence.changes]
    if gaps and not (evidence.requests or changes):
        is_expected = not may_return and options.check is not TrafficCheck.ALL
        warnings = () if is_expected or not group.old_replicas else ("was not checked",)
        return TrafficResult(group, f"nothing was compared: {gaps[0]}", warnings=warnings)
    if not found:
        return TrafficResult(group, "nothing was compared: the router has no relay" if group.old_replicas else "")
    failures = [error.describe() for error in proof]
    if options.check is TrafficCheck.ALL and group.old_replicas:
        failures += (change.text for change in changes if change.is_clear)
    return TrafficResult(
        group,
        "; ".join([_summarize(group, evidence, has_changes=bool(changes)), *gaps]),
        evidence.requests if evidence.has_baseline else 0,
        tuple(change.text for change in changes),
        f"{failures[0]}; {INTENDED_CHANGE}" if failures else "",
    )


def count_since(first: RelayEvidence, latest: RelayEvidence) -> RelayEvidence:
    """Return the latest evidence, with the number of requests between both."""
    groups = {}
    for name, evidence in latest.groups.items():
        earlier = first.groups[name].requests if name in first.groups else 0
        # A restart of the daemon resets its count.
        groups[name] = replace(evidence, requests=max(0, evidence.requests - earlier))
    return replace(latest, groups=groups)


def _merge_evidence(parts: Sequence[TrafficEvidence]) -> TrafficEvidence:
    """Merge the evidence of several relays.

    The errors of all relays add up. Their figures do not, so the busiest relay that has any provides them.
    """
    busiest_first = sorted(parts, key=lambda part: -part.requests)
    return TrafficEvidence(
        requests=sum(part.requests for part in parts),
        quiet_s=min((part.quiet_s for part in parts if part.quiet_s is not None), default=None),
        has_baseline=any(part.has_baseline for part in parts),
        errors=_merge_errors(error for part in parts for error in part.errors),
        changes=next((part.changes for part in busiest_first if part.changes), ()),
        exceeded_limits=tuple(dict.fromkeys(flag for part in parts for flag in part.exceeded_limits)),
    )


def _merge_errors(errors: Iterable[NewError]) -> tuple[NewError, ...]:
    by_text = group_pairs((error.error, error) for error in errors).values()
    return tuple(replace(like[0], requests=tuple(r for error in like for r in error.requests)) for like in by_text)


def _is_idle(group: WatchedGroup, evidence: TrafficEvidence, options: TrafficCheckOptions) -> bool:
    """Whether the last request was so long ago that the check can end.

    The restart has shown whether requests arrive, so an idle cluster needs no further time.
    """
    limit_s = max(MIN_QUIET_S, min(group.restart_s, options.timeout_s))
    return evidence.quiet_s is None or evidence.quiet_s > limit_s


def _is_enough(group: WatchedGroup, evidence: TrafficEvidence, watched_s: float) -> bool:
    """Whether the group has been watched for long enough.

    Any doubt prolongs the watch: a rare error may become proof, and a slow start may end.
    """
    if not evidence.has_baseline:
        return True
    if evidence.errors:
        return False
    if evidence.changes:
        return any(change.is_clear and not change.is_slowness for change in evidence.changes)
    return (group.is_last or evidence.requests >= ENOUGH_REQUESTS) and watched_s >= MIN_WATCH_S


def _weaken_error(error: NewError) -> ResponseChange:
    """Turn an error that is not proof into a mere change of the responses.

    A client that repeats one request proves nothing about others, but chance does not explain its errors.
    """
    return ResponseChange(error.describe(), is_clear=len(error.requests) >= PROOF_REQUESTS)


def _describe_gap(relay: RelayEvidence) -> str:
    records = f"the records of {relay.node}" if relay.node else "the records"
    return f"{records} cannot be read ({relay.problem})"


def _count_requests(count: int) -> str:
    return "1 request" if count == 1 else f"{count} requests"


def _summarize(group: WatchedGroup, evidence: TrafficEvidence, *, has_changes: bool) -> str:
    if evidence.quiet_s is not None and not evidence.has_baseline:
        return "nothing was compared: there is no old replica, and no earlier request"
    if not (evidence.requests or has_changes):
        is_running = evidence.quiet_s == 0
        return f"nothing was compared: {'no request to it has ended' if is_running else 'it got no requests'}"
    baseline = shorten_names(group.old_replicas) if group.old_replicas else "the time before"
    summary = f"compared {_count_requests(evidence.requests)} with {baseline}"
    if evidence.exceeded_limits:
        return f"{summary}: as planned, it rejects those above its new {', '.join(evidence.exceeded_limits)}"
    return summary if has_changes else f"{summary}: no difference"
