"""What a node knows about a group whose model has collapsed. `policy/ranks/collapses.py` has the rules."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Collapse:
    """The latest collapse of a group. It lasts through restarts, until the group passes its probes."""

    changed_at: float
    """When this node saw it begin or end, in monotonic seconds."""
    is_over: bool = False
    is_isolated: bool = False
    """The group's replicas passed their probes meanwhile, or it was restarted for this collapse."""
