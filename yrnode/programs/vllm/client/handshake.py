"""Let a prefill rank compute a test prompt the way a proxy does, for ranks without the relay's handoff.

    to prefill   the prompt, and {"do_remote_decode": true}   answers with the place of its blocks
    to decode    the same prompt, and that place unchanged    fetches the blocks, and generates a token

A decode rank of a quantized model may have freed the weights that it needs for a prompt, and dies if it gets one. It
also dies of a place without block IDs. Prefill keeps the blocks for minutes if they are not fetched.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import aiohttp

from yrnode.model.check_result import NOT_TESTED, Measurements, unknown
from yrnode.model.message import Message
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.programs.vllm.client import completion
from yrnode.programs.vllm.client.completion import MIN_ONE_TOKEN, TRANSFER, ModelServer, Prompt
from yrnode.util.timing import run_with_timeout

NO_HANDSHAKE = Message(
    "a decode rank can only be tested through a prefill group with Mooncake or NIXL",
    "decode rank 只能通过使用 Mooncake 或 NIXL 的 prefill 组来测试",
)
_PREFILL_FIELDS = {**MIN_ONE_TOKEN, TRANSFER: {"do_remote_decode": True, "do_remote_prefill": False}}
_PLACE_KEYS = ("do_remote_prefill", "remote_block_ids", "remote_engine_id", "remote_host", "remote_port")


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
    first = Prompt(prompt.text, {**prompt.fields, **_PREFILL_FIELDS})
    try:
        status, body = await run_with_timeout(
            completion.request_completion(http, server, first, 1, chat=chat), timeout_s
        )
    except (asyncio.TimeoutError, aiohttp.ClientError) as e:
        raise explain_prefill_error(server, e, timeout_s) from None
    if status != 200:
        raise explain_prefill_response(server, status, body)
    place = body.get(TRANSFER) if isinstance(body, dict) else None
    if not isinstance(place, dict) or not _is_complete(place):
        raise NoBlocks(f"prefill rank {server.url}: its response has no complete {TRANSFER}")
    return Prompt(prompt.text, {**prompt.fields, TRANSFER: place})


def explain_prefill_error(server: ModelServer, error: Exception, timeout_s: float) -> NotTested:
    if isinstance(error, asyncio.TimeoutError):
        return NotTested(
            Message(
                "prefill rank {}: no response within {:g} s",
                "prefill rank {}：{:g} 秒内无响应",
                server.url,
                timeout_s,
            ),
            is_unavailable=True,
        )
    return NotTested(Message("prefill rank {}: {}", "prefill rank {}：{}", server.url, describe_request_error(error)))


def explain_prefill_response(server: ModelServer, status: int, body: Any) -> NotTested:
    reason = f"prefill rank {server.url}: HTTP {status}: {completion.describe_error(body)}"
    return NotTested(reason, is_unavailable=status == 503)


def _is_complete(place: Mapping[str, Any]) -> bool:
    return all(place.get(key) for key in _PLACE_KEYS) and _has_block(place["remote_block_ids"])


def _has_block(ids: object) -> bool:
    """Whether the IDs include a block. Later releases have one list for each kind of layer."""
    return isinstance(ids, list) and any(isinstance(item, int) or _has_block(item) for item in ids)
