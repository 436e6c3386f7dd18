"""One request of a relay inside a rank, with the sequences that the engine computes for it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any

from yrnode.injected.middleware.engine import RankEngine
from yrnode.injected.middleware.handoffs import Interruption, hash_prompt
from yrnode.injected.middleware.journal import StreamJournal
from yrnode.injected.middleware.stalls import Obstacle

MIN_POLL_PERIOD_S = 0.5
MAX_POLL_PERIOD_S = 5.0
_TASKS: set[asyncio.Task[None]] = set()


@dataclass(frozen=True)
class PromptSource:
    """What the token IDs of a sequence's prompt do not show."""

    index: int | None = None
    """Its position among the prompts of the request. With a single prompt, it may be any number."""
    has_other_inputs: bool = False
    """It has media or embeddings, so a prompt with the same token IDs may have other KV blocks."""
    embeddings: int = 0
    """The length of a prompt that is given as embeddings, and may have no token IDs."""


_ONLY_TOKENS = PromptSource()


@dataclass(frozen=True)
class SequenceChanges:
    """What is changed in a sequence on its way to the engine."""

    params: dict[str, Any] | None = None
    """Replaces `kv_transfer_params`."""
    is_prompt_only: bool = False
    cache_counts: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class SequenceOutput:
    has_tokens: bool
    is_preempted: bool = False
    params: dict[str, Any] | None = None
    cache_counts: dict[str, int] = field(default_factory=dict)
    timestamp: float | None = None
    """When the engine has made it, by the monotonic clock of the engine's machine."""


class Exchange:
    """The server enters it while it handles the request."""

    def __init__(self, engine: RankEngine) -> None:
        self.request_ids: list[str] = []
        self.awaited_ids: set[str] = set()
        """The sequences that have no token yet."""
        self.interruption: Interruption | None = None
        """If it is set, the relay gets it in place of the rest of the answer."""
        self.receiving_obstacle = Obstacle.LOAD
        """What a sequence waits for while a connector loads its blocks."""
        self.is_overdue = False
        """A sequence has not moved for the stall limit, although it is not queued."""
        self.journal: StreamJournal | None = None
        self._engine = engine
        self._began_at = time.monotonic()
        self._is_closed = False
        self._drops_prompt_scores = False

    def __enter__(self) -> None:
        self._watcher = _start_task(self.watch())

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        self._watcher.cancel()
        _start_task(self._finish())

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._began_at

    def add_sequence(
        self, request_id: str, tokens: Sequence[int], source: PromptSource = _ONLY_TOKENS
    ) -> SequenceChanges:
        """Call this just before the engine gets the sequence. After an exception, the engine must not get it."""
        changes = self.prepare_sequence(request_id, tokens, source)
        if self._is_closed or self.interruption:
            raise RuntimeError("the relay's attempt has ended")
        self.request_ids.append(request_id)
        self.awaited_ids.add(request_id)
        # Only a handoff needs the outputs, so the tokens of a replica cost nothing here.
        if changes.params is not None:
            BY_REQUEST_ID[request_id] = self
        return changes

    def prepare_sequence(self, request_id: str, tokens: Sequence[int], source: PromptSource) -> SequenceChanges:
        return SequenceChanges()

    def check_prompt_scores(self) -> None:
        """Call this first for a sequence that has logprobs of its prompt, which a handoff drops. It may raise."""
        self._drops_prompt_scores = True

    def _identify_prompt(self, tokens: Sequence[int]) -> str:
        """Return `prompt` of the sequence's handoff.

        A decode rank of 0.5.0 would return uninitialized memory as the logprobs, so it must not find such a handoff.
        """
        return hash_prompt(tokens) + (" unscored" if self._drops_prompt_scores else "")

    def record_output(self, request_id: str, output: SequenceOutput) -> None:
        """Call this for the first tokens of a sequence and for its end, before the server sees them."""
        if output.has_tokens:
            self.awaited_ids.discard(request_id)
        if output.is_preempted:
            self.interrupt(Interruption.PREEMPTED)

    def interrupt(self, reason: Interruption) -> None:
        if self.interruption is None:
            self.interruption = reason
            _start_task(self._engine.abort(self.request_ids))

    async def watch(self) -> None:
        """Runs beside the request."""

    async def settle(self) -> None:
        """Runs after the request."""

    async def _finish(self) -> None:
        try:
            await self._engine.abort(self.request_ids)
            await self.settle()
        finally:
            for request_id in self.request_ids:
                if BY_REQUEST_ID.get(request_id) is self:
                    del BY_REQUEST_ID[request_id]


BY_REQUEST_ID: dict[str, Exchange] = {}


async def pause_since(began_at: float) -> None:
    """Pause within a wait that polls. The pauses grow, because a queue may have hundreds of requests."""
    waited_s = time.monotonic() - began_at
    await asyncio.sleep(min(max(MIN_POLL_PERIOD_S, waited_s / 10), MAX_POLL_PERIOD_S))


def _start_task(work: Coroutine[object, object, None]) -> asyncio.Task[None]:
    task = asyncio.create_task(work)
    _TASKS.add(task)
    task.add_done_callback(_TASKS.discard)
    return task
