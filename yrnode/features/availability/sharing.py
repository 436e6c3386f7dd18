"""Decide which node writes the shared history, and on which clock.

Every node keeps its own journal. One of them, the recorder, publishes each change. The others only add what the
history lacks, such as the time in which the recorder was off, or all of it after etcd has lost its data.
"""

from __future__ import annotations

from yrnode.features.availability.timeline import cut_timeline
from yrnode.model.availability import History, ServingLevel, Timeline
from yrnode.model.snapshot import Snapshot

HEARTBEAT_S = 600.0
"""Between two writes of the recorder while nothing changes."""
MIN_SKEW_S = 2.0
"""Clocks that differ by less count as equal, so that their nodes show the same times."""
TURN_S = 2.0
MAX_TURNS = 15


def is_vacant(history: History, unchanged_s: float, snapshot: Snapshot) -> bool:
    """Whether this node should replace the recorder. A router's node is the first to notice a silent node."""
    routers = snapshot.router_layout.nodes
    if history.recorder not in snapshot.cluster.nodes or unchanged_s > 2 * HEARTBEAT_S:
        return True
    # A node that has just started lacks the cause of an interval in progress.
    is_calm = any(interval.level is ServingLevel.SERVING for interval in history.intervals[-1:])
    return is_calm and snapshot.node_name in routers and history.recorder not in routers


def compute_turn_s(snapshot: Snapshot) -> float:
    """Return how long this node leaves a vacancy to others, so that they do not all write at once."""
    candidates = dict.fromkeys((*snapshot.router_layout.nodes, *sorted(snapshot.cluster.nodes)))
    present = [node for node in candidates if node in snapshot.cluster.nodes]
    # This node's own registration may have expired.
    turn = present.index(snapshot.node_name) if snapshot.node_name in present else MAX_TURNS
    return TURN_S * min(turn, MAX_TURNS)


def find_offset(history: History, snapshot: Snapshot) -> float | None:
    """Return how far the clock of the history is ahead of this node's wall clock, if that is known."""
    skew_s = 0.0 if history.recorder == snapshot.node_name else snapshot.clock_offsets.get(history.recorder)
    if skew_s is None:
        return None
    return history.offset_s + (skew_s if abs(skew_s) >= MIN_SKEW_S else 0.0)


def has_news(history: History, timeline: Timeline) -> bool:
    """Whether the timeline does more than continue the last interval of the history."""
    is_longer = len(timeline) != len(history.intervals)
    return is_longer or cut_timeline(timeline, until=history.until) != history.intervals
