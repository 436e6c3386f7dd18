"""Add this node's observations to its own timeline. Times are monotonic seconds."""

from __future__ import annotations

from dataclasses import replace

from yrnode.explain.incidents.parts import Condition
from yrnode.explain.incidents.serving_level import CUT_OFF, Observation
from yrnode.features.availability.timeline import RESOLUTION_S, cut_timeline, join_intervals
from yrnode.model.availability import AGREED, SUSPECTED, Interval, IntervalCause, ServingLevel, Timeline

MAX_GAP_S = 5.0
"""Reconciles are at most a second apart. After a longer pause, nothing is known about the time in between."""
MAX_DETECTION_S = 600.0
"""A fault is noticed within this time."""
MAX_UNEXPLAINED_S = 10.0
"""The first sign of a fault may look like something else for this long."""
_SEVERITY = {level: rank for rank, level in enumerate(ServingLevel)}


def add_observation(journal: Timeline, observation: Observation, now: float, synced_at: float) -> Timeline:
    """Return the journal extended until now.

    `synced_at`: when the cluster state was last known to be complete; `now` while it is.
    """
    last = journal[-1] if journal and now - journal[-1].until <= MAX_GAP_S else None
    new = _create_interval(observation, journal if last else (), now)
    if not journal and new.level is ServingLevel.UNKNOWN:
        return journal
    if last is None:
        return (*journal, new)
    if last.evidence == AGREED and synced_at < now:
        journal = _withdraw_evidence(journal, new, synced_at)
    last = replace(journal[-1], until=now)
    if _continues(last, new):
        journal = (*journal[:-1], replace(last, cause=_choose_cause(last.cause, new.cause)))
    else:
        journal = (*journal[:-1], last, new)
    if observation.began_at is not None and observation.began_at < journal[-1].since:
        return _move_beginning(journal, max(observation.began_at, now - MAX_DETECTION_S))
    return journal


def _create_interval(observation: Observation, earlier: Timeline, now: float) -> Interval:
    new = Interval(now, now, observation.level, observation.evidence, observation.is_planned, observation.cause)
    return inherit_cause(new, earlier) if observation.may_follow else new


def inherit_cause(new: Interval, earlier: Timeline) -> Interval:
    """Attribute an interval to the stop or fault before it, if one explains it."""
    if earlier and (origin := _find_origin(earlier, new)):
        is_explained = origin.cause is not None and origin.cause.kind != Condition.STARTING
        return replace(new, is_planned=origin.is_planned, cause=origin.cause if is_explained else new.cause)
    return new


def _find_origin(earlier: Timeline, new: Interval) -> Interval | None:
    """Return the interval whose stop or fault explains the new one."""
    last = earlier[-1]
    if _affects_same(last, new):
        return last
    if not new.is_planned or new.level is not ServingLevel.NOT_SERVING:
        return None
    # A router needs seconds to add a restarted group, and its stale report may briefly hide that.
    recent = (*cut_timeline(earlier, since=new.since - RESOLUTION_S), last)
    return next((interval for interval in reversed(recent) if interval.level is new.level), None)


def _affects_same(one: Interval, other: Interval) -> bool:
    return bool(one.cause and other.cause and set(one.cause.affected) & set(other.cause.affected))


def _continues(last: Interval, new: Interval) -> bool:
    """Whether the new interval merely continues the last one.

    Another incident, or the turn of another group in a rollout, begins another interval.
    """
    if (last.level, last.evidence, last.is_planned) != (new.level, new.evidence, new.is_planned):
        return False
    if last.cause is None or new.cause is None or new.level is ServingLevel.UNKNOWN:
        return True
    if last.cause.incident and new.cause.incident:
        return last.cause.incident == new.cause.incident or _is_same_loss(last.cause, new.cause)
    return _affects_same(last, new)


def _choose_cause(old: IntervalCause | None, new: IntervalCause | None) -> IntervalCause | None:
    """Choose the cause of an interval that continues.

    The first cause explains what follows, but the culprit of an incident is found later.
    """
    if old and new and _is_same_loss(old, new):
        # A spare that takes over was not affected.
        return replace(new, affected=old.affected if old.incident else new.affected)
    return new if old is None or new == CUT_OFF or (new is not None and new.incident) else old


def _is_same_loss(old: IntervalCause, new: IntervalCause) -> bool:
    """Whether both causes are the loss of one machine. The first incident of a group becomes a part of that one."""
    return bool(new.incident and new.node) and (old.node, old.component, new.component) == (new.node, "", "")


def _withdraw_evidence(journal: Timeline, new: Interval, synced_at: float) -> Timeline:
    """Replace the end of the journal, since the cluster state was last complete, by the new interval.

    A node notices late that it is cut off. Until then, it takes the silence of the others for their failure.
    """
    since = max(synced_at, journal[0].since, new.until - 2 * MAX_GAP_S)
    if new.level is ServingLevel.NOT_SERVING and journal[-1].level is not new.level:
        new = Interval(since, new.until, ServingLevel.UNKNOWN)
    return (*cut_timeline(journal, until=since), replace(new, since=since))


def _move_beginning(journal: Timeline, began_at: float) -> Timeline:
    """Extend the last interval to the earlier ones in which its fault was not noticed yet, but over no gap."""
    fault = journal[-1]
    first = len(journal) - 1
    while first and journal[first - 1].until == journal[first].since > began_at:
        if not _belongs_to_fault(journal[first - 1], fault, began_at):
            break
        first -= 1
    unnoticed = journal[first:-1]
    corrected = (_correct_interval(interval, fault) for interval in cut_timeline(unnoticed, since=began_at))
    return (*journal[:first], *join_intervals((*cut_timeline(unnoticed, until=began_at), *corrected, fault)))


def _belongs_to_fault(earlier: Interval, fault: Interval, began_at: float) -> bool:
    if earlier.level is not fault.level:
        # After a cut, the nodes that return last seem to have been dead all the time.
        return _SEVERITY[earlier.level] < _SEVERITY[fault.level] and earlier.cause != CUT_OFF
    is_unexplained = earlier.duration_s < MAX_UNEXPLAINED_S and not (earlier.cause and earlier.cause.incident)
    is_first_sign = is_unexplained and earlier.since > began_at - RESOLUTION_S
    return earlier.evidence < AGREED or (is_first_sign and not fault.is_planned)


def _correct_interval(interval: Interval, fault: Interval) -> Interval:
    """Return the interval with the level and the cause of a fault that was detected later.

    It gains no evidence: another node may have seen more at that time.
    """
    if interval.level is ServingLevel.UNKNOWN and fault.level is ServingLevel.REDUCED:
        # The loss of one replica does not show that another one has served.
        return interval
    evidence = min(fault.evidence, max(interval.evidence, SUSPECTED))
    return replace(fault, since=interval.since, until=interval.until, evidence=evidence)
