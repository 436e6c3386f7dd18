"""Send a test request through a prefill and a decode rank, with the code that the relay uses for its clients."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp

from yrnode.model.json_text import decode_body
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.client import completion
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.relay.handoff import HandoffCall, StageRank
from yrnode.relay.rank.claims import AWAITED_PATH
from yrnode.relay.rank.handoffs import INTERRUPTION_HEADER, HandoffStage
from yrnode.store.http_responses import MAX_ANSWER_BYTES, open_session, read_at_most
from yrnode.timing import run_with_timeout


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


async def send_through_stages(pair: StagePair, path: str, request: Mapping[str, Any]) -> StageResponse:
    """Raises aiohttp.ClientError."""
    # The servers are this cluster's own processes, with certificates for other host names.
    async with open_session(aiohttp.TCPConnector(ssl=False, force_close=True)) as http:
        ranks = _describe_rank(pair.prefill), _describe_rank(pair.decode)
        call = HandoffCall(http, *ranks, path + completion.PROBE_QUERY)
        try:
            return await _read_response(call, pair, request)
        except aiohttp.ClientError as e:
            if call.stage is HandoffStage.PREFILL:
                raise PrefillError(describe_request_error(e)) from e
            raise


async def _read_response(call: HandoffCall, pair: StagePair, request: Mapping[str, Any]) -> StageResponse:
    with pair.prefill.count_test({"max_tokens": 1}) as of_prefill, pair.decode.count_test(request) as of_decode:
        async with call.open(json.dumps(request).encode(), lambda: of_prefill.record_response(200, 1)) as response:
            body = decode_body(await read_at_most(response, MAX_ANSWER_BYTES))
        answered = of_decode if call.stage is HandoffStage.DECODE else of_prefill
        answered.record_response(response.status, completion.read_usage(body, "completion_tokens"))
    return StageResponse(call.stage, response.status, body, response.headers.get(INTERRUPTION_HEADER, ""))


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
