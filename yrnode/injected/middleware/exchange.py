"""An exchange is one attempt of a relay inside a rank, with the sequences that the engine computes for it."""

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
    """The properties of a sequence's prompt that its token IDs do not show."""

    index: int | None = None
    """The prompt's position among those of the request. With a single prompt, it may be any number."""
    has_other_inputs: bool = False
    """Whether the prompt has media or embeddings, so that equal token IDs may give different KV blocks."""
    embeddings: int = 0
    """The length of a prompt that is given as embeddings, and may have no token IDs."""


_ONLY_TOKENS = PromptSource()


@dataclass(frozen=True)
class SequenceChanges:
    """The changes that are applied to a sequence before the engine gets it."""

    params: dict[str, Any] | None = None
    """The new `kv_transfer_params` of the sequence, or None to leave the sequence unchanged."""
    is_prompt_only: bool = False
    cache_counts: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class SequenceOutput:
    """The parts of an engine's output for one sequence that `Exchange.record_output` needs."""

    has_tokens: bool
    is_preempted: bool = False
    params: dict[str, Any] | None = None
    cache_counts: dict[str, int] = field(default_factory=dict)
    timestamp: float | None = None
    """When the engine produced the output, by the monotonic clock of the engine's machine."""


class Exchange:
    """Tracks the sequences of one relayed request, so that they can be watched and aborted.

    It is a context manager, which the server enters while it handles the request.
    """

    def __init__(self, engine: RankEngine) -> None:
        self.request_ids: list[str] = []
        self.awaited_ids: set[str] = set()
        """The IDs of the sequences that have not produced a token yet."""
        self.interruption: Interruption | None = None
        """Why the rank has ended the attempt, or None. The relay gets it in place of the rest of the response."""
        self.receiving_obstacle = Obstacle.LOAD
        """The obstacle to report if a sequence stalls while a connector loads its blocks."""
        self.is_overdue = False
        """Whether a sequence has made no progress for the stall limit, although it is not queued."""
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
        """Register a sequence just before the engine gets it, and return the changes to apply to it.

        If this raises, the engine must not get the sequence.
        """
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
        """Record that the request has prompt logprobs, which a handoff drops.

        Call this before `add_sequence`. A subclass may raise to refuse the request.
        """
        self._drops_prompt_scores = True

    def _identify_prompt(self, tokens: Sequence[int]) -> str:
        """Return the checksum by which decode finds the handoff for a prompt.

        It differs if the prompt's logprobs are dropped. A decode rank that does not drop them too would return
        uninitialized memory as the logprobs, so it must not find such a handoff.
        """
        return hash_prompt(tokens) + (" unscored" if self._drops_prompt_scores else "")

    def record_output(self, request_id: str, output: SequenceOutput) -> None:
        """Record the first tokens of a sequence or its end, before the API server processes that output."""
        if output.has_tokens:
            self.awaited_ids.discard(request_id)
        if output.is_preempted:
            self.interrupt(Interruption.PREEMPTED)

    def interrupt(self, reason: Interruption) -> None:
        if self.interruption is None:
            self.interruption = reason
            _start_task(self._engine.abort(self.request_ids))

    async def watch(self) -> None:
        """Monitor the request while it runs.

        A subclass overrides this; the task is cancelled at the request's end.
        """

    async def settle(self) -> None:
        """Clean up after the request has ended and its sequences are aborted. A subclass overrides this."""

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
    """Sleep between two polls of a wait that began at `began_at`.

    The pauses grow with the wait, because a queue may have hundreds of requests.
    """
    waited_s = time.monotonic() - began_at
    await asyncio.sleep(min(max(MIN_POLL_PERIOD_S, waited_s / 10), MAX_POLL_PERIOD_S))


def _start_task(work: Coroutine[object, object, None]) -> asyncio.Task[None]:
    task = asyncio.create_task(work)
    _TASKS.add(task)
    task.add_done_callback(_TASKS.discard)
    return task
