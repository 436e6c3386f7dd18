"""Find what an incident has in common with earlier ones, also if they are days apart.

1. It is compared with the earlier incidents that had the same fault, or else with all of its group or component.
2. A pattern needs three incidents, this one included.
3. A place or a time counts only if there is an alternative, and if all incidents share it or chance is unlikely.
4. A neighbouring event counts if it precedes most of the incidents, and is rare or usually followed by one.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from yrnode.explain.incidents.neighbours import Neighbour, collect_neighbours
from yrnode.explain.incidents.occurrences import NEIGHBOUR_S, Occurrence, list_occurrences
from yrnode.model.event import Event
from yrnode.model.incident import Affected
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message
from yrnode.model.repetition import Pattern, PatternKind, Repetition
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import format_time_span

MIN_COUNT = 3
MAX_COMPARED = 20
MAX_AGE_S = 30 * DAY_S
SHOWN_S = DAY_S
"""The status shows a repetition for this long after its last incident has begun."""
MAX_CHANCE = 0.02
"""A pattern that a coincidence would produce more often than this is not reported."""
SAME_TIME_S = 600.0
# Shorter times are equal for another reason: a client retries as soon as the group is back.
MIN_UPTIME_S = 600.0
UPTIME_TOLERANCE = 0.1
SAME_OCCASION_S = 60.0
"""Events of one kind that are closer than this count as one, such as the beginning and the end of an outage."""


@dataclass(frozen=True)
class _Pool:
    """A group and its replicas, with the numbers of the places at which they can fail."""

    names: frozenset[str]
    ranks: int
    devices: int
    nodes: int


def find_repetitions(events: Sequence[Event], snapshot: Snapshot) -> dict[str, Repetition]:
    """Return what each incident has in common with earlier ones, oldest first.

    `snapshot` only provides the layout of the cluster.
    """
    neighbours = collect_neighbours(events)
    repetitions = {}
    earlier: dict[Affected, list[Occurrence]] = defaultdict(list)
    pools: dict[str, _Pool] = {}
    for last in list_occurrences(events, neighbours):
        # A client that retries reaches any replica.
        names = snapshot.router_layout.get_pool(last.target.name)
        related = earlier[Affected(names[0], last.target.node)]
        related.append(last)
        recent = [o for o in related if last.began_at - o.began_at <= MAX_AGE_S]
        same = [o for o in recent if o.signature.key == last.signature.key][-MAX_COMPARED:]
        compared = same if len(same) >= MIN_COUNT else recent[-MAX_COMPARED:]
        if len(compared) < MIN_COUNT:
            continue
        pool = pools[names[0]] = pools.get(names[0]) or _describe_pool(names, snapshot)
        patterns = [
            *_compare_neighbours(compared, pool.names, neighbours),
            *_compare_times(compared),
            *_compare_places(compared, pool),
            *([_create_fault_pattern(compared)] if compared is same else ()),
        ]
        if patterns:
            patterns.sort(key=lambda pattern: list(PatternKind).index(pattern.kind))
            incidents = tuple(o.name for o in compared)
            first_at = compared[0].began_at
            found = Repetition(last.target.name, last.cause, incidents, first_at, last.began_at, tuple(patterns))
            repetitions[last.name] = found
    return repetitions


def _describe_pool(names: Sequence[str], snapshot: Snapshot) -> _Pool:
    layouts = [snapshot.group_layouts[name] for name in names if name in snapshot.group_layouts]
    # A rank on several nodes has a component on each.
    ranks = sum(max(layout.rank_count, len(layout.nodes)) for layout in layouts if layout.rank_count)
    devices = sum(name.startswith("NPU") for one in layouts for own in one.resources.values() for name in own)
    return _Pool(frozenset(names), ranks, devices, len({node for layout in layouts for node in layout.nodes}))


def list_recent_repetitions(snapshot: Snapshot) -> list[Repetition]:
    """Return the recent repetitions, newest first. Those that a later one continues are left out."""
    since = snapshot.now + snapshot.wall_offset_s - SHOWN_S
    recent = []
    covered: set[str] = set()
    for name, repetition in reversed(list(snapshot.repetitions.items())):
        if repetition.last_at >= since:
            recent += [] if name in covered else [repetition]
            covered.update(repetition.incidents)
    return recent


def _create_fault_pattern(compared: Sequence[Occurrence]) -> Pattern:
    last = compared[-1]
    kind = PatternKind.FAULT
    if last.signature.is_exhaustion:
        kind = PatternKind.EXHAUSTION
    elif last.cause.component.startswith("rank/") and all(o.signature.is_crash for o in compared[-MIN_COUNT:]):
        kind = PatternKind.EXCEPTION
    count = sum(o.signature.is_crash or kind is not PatternKind.EXCEPTION for o in compared)
    return Pattern(kind, last.signature.text, count)


def _is_significant(count: int, total: int, share: float) -> bool:
    """Whether `count` matches among `total` incidents are unlikely to be chance.

    `share`: the probability that an unrelated incident matches the last one.
    """
    if count < MIN_COUNT or share >= 1:
        return False
    others = total - 1
    terms = (math.comb(others, k) * share**k * (1 - share) ** (others - k) for k in range(count - 1, total))
    return count == total or sum(terms) <= MAX_CHANCE


def _compare_places(compared: Sequence[Occurrence], pool: _Pool) -> Iterator[Pattern]:
    """Yield the narrowest place that the incidents share, if any."""
    last = compared[-1]
    if last.target.node or not last.node:
        return
    on_node = [o for o in compared if o.node == last.node]
    on_rank = [o for o in on_node if last.rank and o.rank == last.rank]
    on_device = [o for o in on_rank if last.device is not None and o.device == last.device]
    places = [
        (PatternKind.RANK, last.rank, on_rank, pool.ranks),
        (PatternKind.NODE, last.node, on_node, pool.nodes),
    ]
    # Without its number, the device is only known if the rank has no other one.
    if last.device or pool.devices <= pool.ranks:
        name = Message("NPU {0} of {1}", "{1} 的 NPU {0}", last.device, last.rank) if last.device else last.rank
        places.insert(0, (PatternKind.DEVICE, name, on_device, max(pool.devices, pool.ranks)))
    for kind, value, matching, alternatives in places:
        if _is_significant(len(matching), len(compared), 1 / max(alternatives, 1)):
            yield Pattern(kind, value, len(matching))
            return


def _compare_times(compared: Sequence[Occurrence]) -> Iterator[Pattern]:
    last = compared[-1]
    ages = [last.began_at - o.began_at for o in compared]
    days = {round(age / DAY_S) for age in ages if abs(age - round(age / DAY_S) * DAY_S) <= SAME_TIME_S}
    # Incidents in quick succession are one occasion.
    occasions = 1 + sum(older - newer > SAME_TIME_S for older, newer in pairwise(ages))
    if _is_significant(len(days), max(occasions, len(days)), 2 * SAME_TIME_S / DAY_S):
        hour, minute = divmod(int(last.began_at % DAY_S) // 60, 60)
        yield Pattern(PatternKind.TIME_OF_DAY, f"{hour:02}:{minute:02} UTC", len(days))
    if last.uptime_s is not None and last.uptime_s >= MIN_UPTIME_S:
        uptimes = [o.uptime_s for o in compared if o.uptime_s is not None]
        count = sum(abs(uptime_s - last.uptime_s) <= UPTIME_TOLERANCE * last.uptime_s for uptime_s in uptimes)
        if _is_significant(count, len(uptimes), UPTIME_TOLERANCE):
            yield Pattern(PatternKind.UPTIME, format_time_span(last.uptime_s), count)


def _compare_neighbours(
    compared: Sequence[Occurrence], replicas: Collection[str], neighbours: Mapping[Neighbour, Sequence[float]]
) -> Iterator[Pattern]:
    last = compared[-1]
    since = compared[0].began_at - NEIGHBOUR_S
    others = (neighbour for neighbour in last.neighbours if neighbour.target not in replicas)
    for neighbour in sorted(others, key=lambda n: (n.kind.value, n.subject)):
        count = sum(neighbour in o.neighbours for o in compared)
        if count < MIN_COUNT or 2 * count <= len(compared):
            continue
        times = [at for at in neighbours[neighbour] if since <= at <= last.began_at]
        occasions = _count_occasions(times)
        is_rare = occasions * NEIGHBOUR_S <= math.sqrt(MAX_CHANCE) * (last.began_at - since)
        if is_rare or occasions <= 2 * count:
            yield Pattern(PatternKind.NEIGHBOUR, neighbour.subject, count, neighbour.kind)


def _count_occasions(times: Sequence[float]) -> int:
    count = 0
    first = -math.inf
    for at in times:
        if at - first > SAME_OCCASION_S:
            count = count + 1
            first = at
    return count
