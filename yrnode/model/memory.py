"""The memory that a component needs for its start, and the memory of the host."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class MemoryRequirement:
    size_bytes: int
    huge_pages: bool = False
    may_exceed_total: bool = False
    """The start is tried even if the node seems to have less memory in total."""
    client_timeout_s: float = 0.0
    """Clients notice the death of its owner, and unmap the memory, only after this time without a heartbeat."""


@dataclass(frozen=True)
class RetainedMemory:
    """Shared memory of a dead worker that running processes still map. `holders`: names of components, or
    descriptions of other processes."""

    size_bytes: int
    holders: frozenset[str]


@dataclass(frozen=True)
class MemoryStatus:
    """Free memory for a start. `source`: where the numbers come from, such as a cgroup.

    `retained` is read only while there is too little free memory, which is since `insufficient_since` (monotonic).
    """

    free_bytes: int
    total_bytes: int
    source: str
    retained: tuple[RetainedMemory, ...] = ()
    insufficient_since: float = 0.0
