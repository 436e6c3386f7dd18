"""The interface through which the middleware queries and controls engines. vLLM and the fake vLLM implement it."""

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
    """The state of one sequence (one prompt, or one of its choices) in an engine's scheduler."""

    phase: SequencePhase
    computed_tokens: int
    """The number of computed tokens, whose change shows progress.

    For a running sequence, it includes the tokens of those ahead of it, which may use up the budget of each step.
    """
    awaits_grammar: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class BlockLease:
    """How long a connector keeps the blocks of a prompt that no decode rank fetches."""

    duration_s: float
    is_renewed: bool = False


class RankEngine(Protocol):
    """The engines behind one API server."""

    async def describe(self, request_ids: list[str]) -> dict[str, SequenceState] | None:
        """Return the state of each sequence that a scheduler has.

        Return None if an engine is dead or lacks the plug-in.
        """

    def list_unfinished(self, request_ids: list[str]) -> list[str]:
        """Return the IDs of the sequences for which the API server expects further output."""

    async def abort(self, request_ids: list[str]) -> None:
        """Abort the sequences that have not finished. A KV transfer that has begun continues."""

    async def release(self, params: Mapping[str, Any]) -> None:
        """Free the blocks of a prompt that this rank has computed."""

    def read_lease(self, params: Mapping[str, Any]) -> BlockLease: ...

    def can_hold(self, prompts: list[tuple[str, int]]) -> bool:
        """Return whether the prompts fit into the KV cache together.

        Each is a pair of its identity and its length.
        """
