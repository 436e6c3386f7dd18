"""The decode stage of a request: give each sequence its handoff, and claim the blocks while they may be read.

`prefill.py` states the invariant that both stages keep.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Sequence
from typing import Any

from yrnode.injected.middleware import claims, handoff_terms
from yrnode.injected.middleware.claims import ClaimState
from yrnode.injected.middleware.engine import RankEngine, SequencePhase, SequenceState
from yrnode.injected.middleware.exchange import Exchange, PromptSource, SequenceChanges, pause_since
from yrnode.injected.middleware.handoffs import Handoff, Interruption
from yrnode.injected.middleware.stalls import Obstacle

_NOT_BEGUN = SequenceState(SequencePhase.QUEUED, computed_tokens=0)


class DecodeExchange(Exchange):
    """A request on its decode rank. It holds a claim from its creation until no transfer can run for it."""

    def __init__(self, engine: RankEngine, handoff_id: str, prefill_url: str) -> None:
        super().__init__(engine)
        self.receiving_obstacle = Obstacle.TRANSFER
        self._handoff_id = handoff_id
        self._prefill_url = prefill_url
        self._unused: list[Handoff] = []
        self._cache_counts: dict[str, dict[str, int]] = {}
        self._valid_s = math.inf
        """The age of the exchange, in seconds, up to which prefill is certain to hold the blocks."""
        self._renewal_s = 0.0
        self._has_handoffs = asyncio.Event()
        claims.add_claim(handoff_id)

    def take_handoffs(self, body: bytes) -> bytes:
        """Store the handoffs from the first line of the relay's body, and return the rest: the client's body."""
        line, _, body = body.partition(b"\n")
        self._unused = json.loads(line)
        for handoff in self._unused:
            # With several choices, the later sequences have found the first one in the cache.
            self._cache_counts.setdefault(handoff["prompt"], handoff["cache_counts"])
            self._valid_s = min(self._valid_s, handoff["valid_s"])
            self._renewal_s = handoff["renewal_s"]
        self._has_handoffs.set()
        claims.mark_arrived(self._handoff_id)
        return body

    def prepare_sequence(self, request_id: str, tokens: Sequence[int], source: PromptSource) -> SequenceChanges:
        prompt = self._identify_prompt(tokens)
        fitting = [handoff for handoff in self._unused if handoff["prompt"] == prompt]
        # Prompts with the same tokens may differ in their images or embeddings, and arrive in any order.
        handoff = max(fitting, key=lambda each: each["index"] == source.index, default=None)
        if handoff is None or self.age_s >= handoff["valid_s"]:
            self.interrupt(Interruption.EXPIRED if handoff else Interruption.NO_HANDOFF)
            raise RuntimeError("the sequence has no valid handoff from prefill")
        self._unused.remove(handoff)
        return SequenceChanges(self._limit_terms(handoff), cache_counts=self._cache_counts[prompt])

    def _limit_terms(self, handoff: Handoff) -> dict[str, Any]:
        """Return the connector's parameters with the terms that are left for the engine to test.

        The prompt is already verified, and the engine counts the rest of the lease from the sequence's arrival.
        """
        params = handoff["params"]
        terms = {**params.get(handoff_terms.KEY, {}), "prompt": ""}
        if not handoff["renewal_s"]:
            terms["valid_s"] = handoff["valid_s"] - self.age_s
        return {**params, handoff_terms.KEY: terms}

    async def watch(self) -> None:
        """Interrupt the attempt if prefill's lease runs out while a sequence still waits for its blocks."""
        await self._has_handoffs.wait()
        transfers = asyncio.create_task(self._watch_transfers())
        try:
            while not transfers.done() and self.age_s < self._valid_s:
                await asyncio.wait([transfers], timeout=self._valid_s - self.age_s)
            if not transfers.done() and self.awaited_ids:
                self.interrupt(Interruption.STUCK if self.is_overdue else Interruption.EXPIRED)
        finally:
            transfers.cancel()

    async def _watch_transfers(self) -> None:
        """Poll prefill's claim until all blocks have arrived, and extend the lease while prefill confirms it.

        Interrupt the attempt if prefill has lost blocks that are still needed, as in a restart.
        """
        began_at = time.monotonic()
        was_reachable = False
        while not self.interruption:
            await pause_since(began_at)
            if self._unused:
                continue
            if not self.awaited_ids:
                return
            asked_at_s = self.age_s
            claim = await claims.fetch_claim(self._prefill_url, self._handoff_id)
            if claim is ClaimState.HELD:
                was_reachable = True
                self._valid_s = max(self._valid_s, asked_at_s + self._renewal_s)
            if claim is ClaimState.FREE:
                self.receiving_obstacle = Obstacle.LOST_TRANSFER
            if claim is ClaimState.FREE or (claim is ClaimState.UNREACHABLE and was_reachable):
                states = await self._engine.describe(list(self.awaited_ids)) or {}
                is_receiving = any(state.phase is SequencePhase.RECEIVING for state in states.values())
                # Only with Mooncake V1 does prefill learn of the transfer's end well before decode's scheduler.
                if _NOT_BEGUN in states.values() or (is_receiving and self._renewal_s):
                    self.interrupt(Interruption.EXPIRED)
                elif states and not is_receiving:
                    return

    async def settle(self) -> None:
        """Remove the claim once the scheduler has no transfer left for this request.

        The scheduler keeps an aborted sequence until its transfer has ended on all workers.
        """
        began_at = time.monotonic()
        while self.awaited_ids:
            states = await self._engine.describe(list(self.awaited_ids))
            if states is None:
                # The claim stays, so the connector's timeout applies.
                return
            if all(state.phase is SequencePhase.RUNNING for state in states.values()):
                break
            await pause_since(began_at)
        claims.remove_claim(self._handoff_id)
