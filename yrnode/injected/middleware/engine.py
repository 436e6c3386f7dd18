"""What an exchange needs from the engines of its server. vLLM and the fake vLLM each implement it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Protocol


class SequencePhase(Enum):
    QUEUED = "queued"
    RECEIVING = "receiving"  # a connector loads its blocks
    RUNNING = "running"
    ENDED = "ended"  # it has finished or is aborted, but a connector still uses its blocks


@dataclass(frozen=True)
class SequenceState:
    phase: SequencePhase
    computed_tokens: int
    """For a running sequence, this includes those ahead of it, which may use up the budget of each step."""
    awaits_grammar: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class BlockLease:
    """How long a connector keeps the blocks of a prompt that no decode rank fetches."""

    duration_s: float
    is_renewed: bool = False


class RankEngine(Protocol):
    async def describe(self, request_ids: list[str]) -> dict[str, SequenceState] | None:
        """Return the states of those that a scheduler knows. None if an engine is dead or lacks the plug-in."""

    def list_unfinished(self, request_ids: list[str]) -> list[str]:
        """Return those for which the API server expects further output."""

    async def abort(self, request_ids: list[str]) -> None:
        """End those that have not finished. A transfer that has begun goes on."""

    async def release(self, params: Mapping[str, Any]) -> None:
        """Free the blocks of a prompt that this rank has computed."""

    def read_lease(self, params: Mapping[str, Any]) -> BlockLease: ...

    def can_hold(self, prompts: list[tuple[str, int]]) -> bool:
        """Return whether these prompts fit into the KV cache together. Each has its identity and its length."""
