"""The prefill stage of a request: compute its prompts, and own their KV blocks until they are freed.

Prefill's connector normally frees the blocks when decode has fetched them. If the request ends before that, they
would stay allocated until the connector's timeout (the lease), so this module releases them. Prefill then reuses
them for other prompts. Decode cannot notice that, and would return a wrong response with status 200.

Invariant: this module releases blocks only when no decode rank is reading them, and none will begin to.

Decode creates its claim (`claims.py`) before prefill gets the request. It removes the claim only when the request
has ended and its scheduler has no transfer left for it (`decode.py`). So a missing claim is proof, and the rule
needs neither a timer nor a living relay. While its scheduler still holds blocks, prefill polls:

    observation                                                       action
    the handoffs were never returned, or there is no decode rank      release
    decode responds that it has no claim                              release
    decode is unreachable, and the daemon reports its processes gone  release
    decode is unreachable without that report                         keep: its workers may still read
    decode has the claim, or gives no valid response                  keep
    prefill's own scheduler cannot be queried                         keep

The connector frees kept blocks when their lease ends, whatever decode does. So decode guards that case itself: it
submits no sequence with an expired handoff, and interrupts an attempt that still waits for blocks shortly before
the lease ends. The relay then repeats both stages. Decode's engine also knows that limit (`handoff_terms.py`).
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from yrnode.injected.middleware import claims
from yrnode.injected.middleware.claims import ClaimState
from yrnode.injected.middleware.engine import RankEngine
from yrnode.injected.middleware.engine_clock import EngineClock
from yrnode.injected.middleware.exchange import Exchange, PromptSource, SequenceChanges, SequenceOutput, pause_since
from yrnode.injected.middleware.handoff_terms import USABLE_LEASE
from yrnode.injected.middleware.handoffs import Handoff

RENEWED_LEASE = 0.4
"""The share of a renewed lease on which decode may rely after prefill has confirmed its claim.

The connector's heartbeat comes after each sixth of the lease, and leaves two thirds of it.
"""
_NO_SCORES = "decode does not compute the prompt, and so has no logprobs for it; remove prompt_logprobs and echo"
_TOO_LARGE = "the sequences of this request do not fit into prefill's KV cache together; send them separately"
_CLOCKS: defaultdict[tuple[object, object], EngineClock] = defaultdict(EngineClock)
"""The clock of each engine of this server, by the engine's host and ID."""


@dataclass(frozen=True)
class _Prompt:
    checksum: str
    length: int
    source: PromptSource
    submitted_at: float

    @property
    def content(self) -> str:
        """A key that is equal only for sequences that are certain to have the same KV blocks."""
        return f"{self.checksum} {self.source.index}" if self.source.has_other_inputs else self.checksum


class PrefillExchange(Exchange):
    """A request on its prefill rank. Without `decode_url`, no rank will fetch its blocks, so they are released."""

    def __init__(self, engine: RankEngine, handoff_id: str, decode_url: str) -> None:
        super().__init__(engine)
        self.refusal = ""
        """Why the request gets status 400, as it would on every prefill rank, or an empty string."""
        self.may_drop_prompt_scores = False
        """Whether the client can do without the prompt's logprobs, although vLLM may compute them."""
        self._handoff_id = handoff_id
        self._decode_url = decode_url
        self._prompts: dict[str, _Prompt] = {}
        self._handoffs: dict[str, Handoff] = {}
        self._is_handed_over = False
        claims.add_claim(handoff_id)

    def prepare_sequence(self, request_id: str, tokens: Sequence[int], source: PromptSource) -> SequenceChanges:
        length = max(len(tokens), source.embeddings)
        self._prompts[request_id] = _Prompt(self._identify_prompt(tokens), length, source, time.monotonic())
        sizes = [(prompt.content, prompt.length) for prompt in self._prompts.values()]
        if self.refusal or (len(sizes) > 1 and not self._engine.can_hold(sizes)):
            # The last prompts would wait for the blocks of the first ones, and block the queue.
            self.refusal = _TOO_LARGE
            raise ValueError(self.refusal)
        return SequenceChanges({"do_remote_decode": True, "do_remote_prefill": False}, is_prompt_only=True)

    def check_prompt_scores(self) -> None:
        """Raise ValueError if the client needs the prompt's logprobs, which decode cannot return."""
        if not self.may_drop_prompt_scores:
            self.refusal = _NO_SCORES
            raise ValueError(self.refusal)
        super().check_prompt_scores()

    def record_output(self, request_id: str, output: SequenceOutput) -> None:
        """Create the handoff of a sequence whose prompt is computed.

        This may be called after the request's end, if the engine has finished just before the abort.
        """
        super().record_output(request_id, output)
        transfer = output.params or {}
        if transfer.get("do_remote_prefill") and transfer.get("remote_block_ids"):
            lease = self._engine.read_lease(transfer)
            prompt = self._prompts[request_id]
            # The connector's timeout also runs while this server is frozen, or cut off from its engine.
            leased_at = time.monotonic()
            if output.timestamp is not None:
                clock = _CLOCKS[transfer.get("remote_host"), transfer.get("remote_engine_id")]
                leased_at = min(leased_at, clock.convert_finish(output.timestamp, prompt.submitted_at))
            self._handoffs[request_id] = Handoff(
                prompt=prompt.checksum,
                index=prompt.source.index,
                params=transfer,
                cache_counts=output.cache_counts,
                valid_s=leased_at - self._began_at + USABLE_LEASE * lease.duration_s,
                renewal_s=RENEWED_LEASE * lease.duration_s if lease.is_renewed else 0.0,
            )

    @property
    def is_complete(self) -> bool:
        return bool(self._handoffs) and len(self._handoffs) == len(self._prompts)

    def hand_over(self) -> bytes:
        """Return the handoffs as the response body for the relay. From now on, decode may read the blocks."""
        self._is_handed_over = True
        return json.dumps([self._handoffs[request_id] for request_id in self.request_ids]).encode() + b"\n"

    async def settle(self) -> None:
        """Release the blocks that decode has abandoned, and then remove this rank's claim."""
        try:
            for request_id in await self._wait_for_abandoned():
                await self._engine.release(self._handoffs[request_id]["params"])
        finally:
            claims.remove_claim(self._handoff_id)

    async def _wait_for_abandoned(self) -> list[str]:
        """Wait until the blocks are freed or decode cannot read them. Return the sequences that still hold any."""
        began_at = time.monotonic()
        is_abandoned = False
        while self.request_ids:
            await pause_since(began_at)
            states = await self._engine.describe(self.request_ids)
            if states is None:
                # It is unknown whether the connector has freed them, so its timeout applies.
                if all(self.age_s > handoff["valid_s"] for handoff in self._handoffs.values()):
                    break
            elif not states or is_abandoned:
                return [request_id for request_id in states if request_id in self._handoffs]
            else:
                # The release waits for one more round, because decode's own may be on the way.
                is_abandoned = not await self._may_decode_read()
        return []

    async def _may_decode_read(self) -> bool:
        if not (self._is_handed_over and self._decode_url):
            return False
        claim = await claims.fetch_claim(self._decode_url, self._handoff_id)
        if claim is ClaimState.UNREACHABLE:
            # The workers of a dead API server may still run, and a firewall also refuses connections.
            return not claims.has_peer_ended(self._decode_url, self._handoff_id)
        return claim is not ClaimState.FREE
