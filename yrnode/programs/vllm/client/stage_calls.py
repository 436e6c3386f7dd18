"""Send a test request through a prefill and a decode rank, with the code that the relay uses for its clients."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import aiohttp

from yrnode.injected.middleware.claims import AWAITED_PATH
from yrnode.injected.middleware.handoffs import INTERRUPTION_HEADER, HandoffStage
from yrnode.model.json_text import decode_body
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.client import completion
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.request_ledger import LedgerEntry
from yrnode.relay.protocol.handoff import HandoffCall, StageRank
from yrnode.store.http_responses import MAX_ANSWER_BYTES, read_at_most
from yrnode.util.timing import run_with_timeout


class PrefillError(aiohttp.ClientError):
    """The call to prefill has failed, which shows nothing about decode."""


@dataclass(frozen=True)
class StagePair:
    prefill: ModelServer
    decode: ModelServer

    def __str__(self) -> str:
        return f"from {self.prefill.url} to {self.decode.url}"


@dataclass(frozen=True)
class StageResponse:
    stage: HandoffStage
    """The stage that has answered. Prefill does so only with an error."""
    status: int
    body: Any
    interruption: str
    """Why the rank has ended the attempt, if it has."""

    def describe_error(self) -> str:
        answer = completion.describe_response(self.status, self.body or self.interruption)
        return f"{self.stage.value} responds with {answer}"


class StageCall:
    """The steps of one test request, so that the time of each rank can be limited. They raise aiohttp.ClientError."""

    def __init__(self, http: aiohttp.ClientSession, pair: StagePair, path: str) -> None:
        self._pair = pair
        ranks = _describe_rank(pair.prefill), _describe_rank(pair.decode)
        self._call = HandoffCall(http, *ranks, path + completion.PROBE_QUERY)

    async def claim_blocks(self) -> None:
        await self._call.claim_blocks()

    async def run_prefill(self, request: Mapping[str, Any]) -> StageResponse | None:
        """Return the response of prefill if it has no handoffs."""
        try:
            with self._pair.prefill.count_test({"max_tokens": 1}) as entry:
                if (response := await self._call.run_prefill(json.dumps(request).encode())) is not None:
                    return await self._read_response(response, entry)
                entry.record_response(200, 1)
                return None
        except aiohttp.ClientError as e:
            if self._call.stage is HandoffStage.PREFILL:
                raise PrefillError(describe_request_error(e)) from e
            raise

    async def run_decode(self, request: Mapping[str, Any]) -> StageResponse:
        with self._pair.decode.count_test(request) as entry:
            return await self._read_response(await self._call.run_decode(json.dumps(request).encode()), entry)

    def close(self) -> None:
        """Close the call, so that prefill releases the blocks that decode has not fetched."""
        self._call.close()

    async def _read_response(self, response: aiohttp.ClientResponse, entry: LedgerEntry) -> StageResponse:
        body = decode_body(await read_at_most(response, MAX_ANSWER_BYTES))
        entry.record_response(response.status, completion.read_usage(body, "completion_tokens"))
        return StageResponse(self._call.stage, response.status, body, response.headers.get(INTERRUPTION_HEADER, ""))


async def send_through_stages(
    http: aiohttp.ClientSession, pair: StagePair, path: str, request: Mapping[str, Any]
) -> StageResponse:
    """Send a request through prefill and decode. Raises aiohttp.ClientError."""
    with closing(StageCall(http, pair, path)) as call:
        await call.claim_blocks()
        return await call.run_prefill(request) or await call.run_decode(request)


async def count_awaited_handoffs(http: aiohttp.ClientSession, url: str, timeout_s: float) -> int:
    """Count the requests of a decode rank that are still in prefill. 0 if it does not report them."""
    try:
        request = send_request(http, "GET", url + AWAITED_PATH + completion.PROBE_QUERY)
        _, body = await run_with_timeout(request, timeout_s)
        return int(body)
    except (aiohttp.ClientError, asyncio.TimeoutError, ValueError):
        return 0


def _describe_rank(server: ModelServer) -> StageRank:
    return StageRank(server.url, [*server.headers.items(), ("Content-Type", "application/json")])
