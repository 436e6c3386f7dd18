"""Reduce the status to what a notification is about: the state of the headline, and what needs an operator."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from yrnode.explain.incidents import outlook
from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.overview import Overview
from yrnode.explain.incidents.parts import Condition
from yrnode.features.notifications.records import ALL_CLEAR, DeliveryLog, Situation
from yrnode.model.cause import Reason
from yrnode.model.snapshot import Snapshot
from yrnode.model.traffic_check import TrafficCheckOptions
from yrnode.policy.revisions.report import list_target_statuses

SETTLE_S = 5.0
"""The first signs of a fault differ from its full picture, so a situation counts only after this time."""
UNCERTAIN_SETTLE_S = 10.0
"""How long missing reports must last, because an election in etcd and the restart of a daemon also cause them."""
MAX_UNSETTLED_S = 12.0
"""A situation that keeps changing counts after this time."""
DAEMON_START_S = 60.0
"""A new daemon may lack etcd and the other nodes for this long, as after a reboot of all machines."""
MAX_PLACES = 3
"""If more nodes need the same action, a further one is no change."""
ROLLOUT_GAP_S = TrafficCheckOptions.timeout_s + 30.0
"""A rollout checks the traffic and begins its next target within this time, so serving in between is not its end."""
NODE_ABSENT = "node-absent"
_ABSENCES = (Reason.DAEMON_ABSENT, Reason.NODE_LOST)
_START_CONDITIONS = {Condition.STARTING, Condition.UNKNOWN}


@dataclass(frozen=True)
class SituationWatch:
    """What one node has observed. A situation is None while the cluster starts. Times are monotonic seconds.

    `grace_until`: the end of this daemon's start. `since`: of `present`. `unsettled_since`: None while `present` is
    the settled one.
    """

    grace_until: float
    present: Situation | None = None
    since: float = 0.0
    settled: Situation | None = None
    unsettled_since: float | None = None

    @property
    def reportable(self) -> Situation | None:
        return self.settled if self.present == self.settled else None


def update_watch(watch: SituationWatch, overview: Overview, snapshot: Snapshot, log: DeliveryLog) -> SituationWatch:
    now = snapshot.now
    conditions = {part.condition for part in overview.headline.parts.values()}
    resembles_start = bool(conditions) and conditions <= _START_CONDITIONS
    grace_until = watch.grace_until if resembles_start else 0.0
    last = _get_last_situation(log)
    is_start_expected = not log.has_served or last.state == ServingState.STOPPED or now < grace_until
    # A router has no process until its node has read the first revision.
    is_first_start = not log.has_served and {g.condition for g in overview.groups.values()} <= _START_CONDITIONS
    is_start = is_first_start or (resembles_start and is_start_expected)
    needed = [a for a in _list_needed_actions(overview, snapshot) if not (is_start and a.kind in _ABSENCES)]
    state = overview.headline.state
    # A group that is added, or starts later than its replica, takes nothing away.
    is_addition = conditions == {Condition.STARTING} and last == ALL_CLEAR
    is_quiet = not needed and (is_start or is_addition or state is ServingState.STARTING)
    present = None if is_quiet else Situation(state.value, _name_actions(needed))

    since = watch.since if present == watch.present else now
    unsettled_since = now if watch.unsettled_since is None else watch.unsettled_since
    is_uncertain = Condition.UNKNOWN in conditions or any(a.kind is Reason.DAEMON_ABSENT for a in needed)
    # The probes of a router notice a lost node before its lease expires.
    is_early = any(part.is_unrouted for part in overview.headline.parts.values())
    # An etcd that returns renews all leases, so it still has the last reports of a node that has died with it.
    may_be_stale = state is ServingState.SERVING and now - snapshot.etcd_status_since < UNCERTAIN_SETTLE_S
    settle_s = UNCERTAIN_SETTLE_S if is_uncertain or is_early or may_be_stale else SETTLE_S
    is_settled = now - since >= settle_s or now - unsettled_since >= MAX_UNSETTLED_S
    is_gap = present == ALL_CLEAR and now - since < ROLLOUT_GAP_S and _is_between_targets(snapshot)
    if present == watch.settled or (is_settled and not is_gap):
        return SituationWatch(grace_until, present, since, present)
    return SituationWatch(grace_until, present, since, watch.settled, unsettled_since)


def _is_between_targets(snapshot: Snapshot) -> bool:
    """Whether a group has just got the current revision, and another target still needs it."""
    records = [stored.record for stored in snapshot.cluster.records.values()]
    latest = max(records, key=lambda record: record.began_at.wall if record.began_at else 0.0, default=None)
    if latest is None or latest.rollout.revision != snapshot.revisions.current or not latest.rollout.may_return:
        return False
    return any(status.is_pending and not status.is_removed for status in list_target_statuses(snapshot))


def _get_last_situation(log: DeliveryLog) -> Situation:
    last = max(log.deliveries.values(), key=lambda delivery: delivery.updated_at, default=None)
    return last.situation if last else ALL_CLEAR


def read_situation(overview: Overview, snapshot: Snapshot) -> Situation:
    """Return the present situation, whether or not it is worth a message."""
    return Situation(overview.headline.state.value, _name_actions(_list_needed_actions(overview, snapshot)))


def _list_needed_actions(overview: Overview, snapshot: Snapshot) -> Iterator[outlook.Advice]:
    """Yield the advice that needs an operator. A failed notification is left out: it would cause further ones."""
    found = [outlook.build_outlook(summary, overview.problems, snapshot).advice for summary in overview.incidents]
    found += [outlook.advise_on_problem(problem, overview.problems, snapshot) for problem in overview.problems]
    return (advice for advice in found if advice.action_needed and advice.kind is not Reason.NOTIFY_FAILED)


def _name_actions(needed: Iterable[outlook.Advice]) -> tuple[str, ...]:
    """Name each needed action with its nodes, such as "disk-full on n1, n2".

    Both kinds of absence have one name, because a machine that shuts down or boots passes through both.
    """
    places = defaultdict(set)
    for advice in needed:
        places[NODE_ABSENT if advice.kind in _ABSENCES else advice.kind.value].add(advice.values["node"])
    return tuple(
        f"{kind} on {'many nodes' if len(nodes) > MAX_PLACES else ', '.join(sorted(nodes))}"
        for kind, nodes in sorted(places.items())
    )
