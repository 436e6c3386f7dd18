"""Test a decode rank the way a router uses it: a prefill rank computes the prompt, and the decode rank fetches it.

    to prefill   the prompt, and {"do_remote_decode": true}   answers with the place of its blocks
    to decode    the same prompt, and that place unchanged    fetches the blocks, and generates a token

A decode rank of a quantized model may have freed the weights that it needs for a prompt, and dies if it gets one. It
also dies of a place without block IDs. Prefill keeps the blocks for minutes if they are not fetched.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import aiohttp

from yrnode.model.check_result import NOT_TESTED, CheckResult, CheckStatus, Measurements, unknown
from yrnode.policy.routing.ladder import TRANSFER_DETAIL
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.programs.vllm.client import completion
from yrnode.programs.vllm.client.completion import MIN_ONE_TOKEN, TRANSFER, ModelServer, Prompt
from yrnode.timing import run_with_timeout

ATTEMPTS = 2
"""A decode rank answers with an error if its prefill rank has just died, so one error proves nothing."""
NO_HANDSHAKE = "a decode rank can only be tested through a prefill group with Mooncake or NIXL"
_PREFILL_FIELDS = {**MIN_ONE_TOKEN, TRANSFER: {"do_remote_decode": True, "do_remote_prefill": False}}
_PLACE_KEYS = ("do_remote_prefill", "remote_block_ids", "remote_engine_id", "remote_host", "remote_port")

SendPrompt = Callable[[Prompt], Awaitable[CheckResult]]


class NotTested(Exception):
    """No prefill rank has computed a prompt, which is no fault of the decode rank. The message is the reason.

    `is_unavailable`: the prefill rank is busy, hangs, or is full of blocks that decode ranks do not fetch.
    """

    def __init__(self, reason: str, *, is_unavailable: bool = False) -> None:
        super().__init__(reason)
        facts = Measurements(refused=1, unavailable=1) if is_unavailable else Measurements(refused=1)
        self.result = unknown(NOT_TESTED + reason, passes_gate=True, **facts)


class NoBlocks(NotTested):
    """Prefill has computed the prompt, but offers no blocks that decode could fetch."""


async def send_test_request(
    http: aiohttp.ClientSession, server: ModelServer, prefill_servers: Sequence[ModelServer], timeout_s: float
) -> CheckResult:
    """Request one token from any rank. `timeout_s`: for prefill only. Raises aiohttp.ClientError for the rank."""
    send = partial(completion.request_token, http, server)
    if not server.is_decode:
        return await send(completion.create_short_prompt())
    try:
        return await send_through_prefill(http, server, prefill_servers, send, timeout_s)
    except NotTested as e:
        return e.result


async def send_through_prefill(
    http: aiohttp.ClientSession,
    decode: ModelServer,
    prefill_servers: Sequence[ModelServer],
    send: SendPrompt,
    timeout_s: float,
) -> CheckResult:
    """Return the result of `send`, which gives a computed prompt to the decode rank. Raises NotTested.

    `prefill_servers`: in the order in which they are tried. `timeout_s`: for each of them.
    """
    outcome: CheckResult | NotTested = NotTested("no prefill rank is ready")
    for server in itertools.islice(itertools.cycle(prefill_servers), ATTEMPTS):
        try:
            prompt = await prefill_prompt(http, server.with_default_key(decode), timeout_s)
        except NotTested as e:
            outcome = e
            continue
        outcome = await send(prompt)
        if outcome.status is not CheckStatus.FAIL or "missed" in outcome.measurements:
            return outcome
        outcome = replace(outcome, detail=f"{outcome.detail} ({TRANSFER_DETAIL} {server.url})")
    if isinstance(outcome, NotTested):
        raise outcome
    return outcome


async def prefill_prompt(
    http: aiohttp.ClientSession,
    server: ModelServer,
    timeout_s: float,
    prompt: Prompt | None = None,
    *,
    chat: bool = False,
) -> Prompt:
    """Return the prompt, by default a new short one, as a decode rank takes it. Raises NotTested."""
    prompt = prompt or completion.create_short_prompt()
    rank = f"prefill rank {server.url}"
    first = Prompt(prompt.text, {**prompt.fields, **_PREFILL_FIELDS})
    try:
        status, body = await run_with_timeout(
            completion.request_completion(http, server, first, 1, chat=chat), timeout_s
        )
    except asyncio.TimeoutError:
        raise NotTested(f"{rank}: no response within {timeout_s:g} s", is_unavailable=True) from None
    except aiohttp.ClientError as e:
        raise NotTested(f"{rank}: {describe_request_error(e)}") from None
    if status != 200:
        raise NotTested(f"{rank}: HTTP {status}: {completion.describe_error(body)}", is_unavailable=status == 503)
    place = body.get(TRANSFER) if isinstance(body, dict) else None
    if not isinstance(place, dict) or not _is_complete(place):
        raise NoBlocks(f"{rank}: its response has no complete {TRANSFER}")
    return Prompt(prompt.text, {**prompt.fields, TRANSFER: place})


def _is_complete(place: Mapping[str, Any]) -> bool:
    return all(place.get(key) for key in _PLACE_KEYS) and _has_block(place["remote_block_ids"])


def _has_block(ids: object) -> bool:
    """Later releases have one list for each kind of layer."""
    return isinstance(ids, list) and any(isinstance(item, int) or _has_block(item) for item in ids)
