"""Test a decode rank the way its router uses it: a prefill rank computes the prompt, and the decode rank fetches it.

With the relay's handoff, prefill releases the blocks of a test that fails or is abandoned. Other ranks get the
requests of a proxy (`handshake.py`).
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import aiohttp

from yrnode.injected.middleware.handoffs import Interruption
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.message import Message, add_remark
from yrnode.policy.routing.escalation import TRANSFER_DETAIL
from yrnode.programs.vllm.client import completion, handshake
from yrnode.programs.vllm.client.completion import ModelServer, Prompt
from yrnode.programs.vllm.client.handshake import NotTested
from yrnode.programs.vllm.client.server_kinds import CHAT, COMPLETION, ServerKind
from yrnode.programs.vllm.client.stage_calls import PrefillError, StageCall, StagePair
from yrnode.relay.protocol.handoff import HandoffRejected
from yrnode.util.timing import run_with_timeout

ATTEMPTS = 2
"""A decode rank answers with an error if its prefill rank has just died, so one error proves nothing."""
CLAIM_WAIT_S = 2.0
"""If decode takes longer to claim the blocks, the rest of the test counts as its time."""

SendPrompt = Callable[[Prompt], Awaitable[CheckResult]]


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
    outcome: CheckResult | NotTested = NotTested(Message("no prefill rank is ready", "没有就绪的 prefill rank"))
    for server in itertools.islice(itertools.cycle(prefill_servers), ATTEMPTS):
        try:
            async with prepare_prompt(http, StagePair(server.with_default_key(decode), decode), timeout_s) as prompt:
                outcome = await send(prompt)
        except NotTested as e:
            outcome = e
            continue
        if outcome.status is not CheckStatus.FAIL or "missed" in outcome.measurements:
            return outcome
        outcome = replace(outcome, detail=add_remark(outcome.detail, TRANSFER_DETAIL + " " + server.url))
    if isinstance(outcome, NotTested):
        raise outcome
    return outcome


@asynccontextmanager
async def prepare_prompt(
    http: aiohttp.ClientSession,
    pair: StagePair,
    timeout_s: float,
    prompt: Prompt | None = None,
    *,
    chat: bool = False,
) -> AsyncIterator[Prompt]:
    """Yield the prompt, by default a new short one, as the decode rank takes it. `timeout_s`: for prefill.

    Raises NotTested, as may the request with the prompt. A failure of decode shows only in that request, which must
    begin within the context, and may outlast it.
    """
    prompt = prompt or completion.create_short_prompt()
    if pair.prefill.hands_off:
        handoff = _PromptHandoff(http, pair, CHAT if chat else COMPLETION, prompt, timeout_s)
        try:
            if await handoff.wait_for_prefill():
                yield replace(prompt, complete_handoff=handoff.complete)
                return
        finally:
            handoff.close_if_unused()
    yield await handshake.prefill_prompt(http, pair.prefill, timeout_s, prompt, chat=chat)


class _PromptHandoff:
    """The handoff of one test prompt. It begins at once, and pauses before decode gets the request."""

    def __init__(
        self, http: aiohttp.ClientSession, pair: StagePair, kind: ServerKind, prompt: Prompt, timeout_s: float
    ) -> None:
        self._prefill = pair.prefill
        self._timeout_s = timeout_s
        self._call = StageCall(http, pair, kind.path)
        self._is_used = False
        request = {"model": pair.prefill.model, **kind.build_fields(prompt.text), **prompt.fields, "max_tokens": 1}
        self._claiming = asyncio.create_task(self._call.claim_blocks())
        self._prefilling = asyncio.create_task(self._run_prefill(request))

    async def wait_for_prefill(self) -> bool:
        """Return False if a rank runs without the handoff. Raises NotTested."""
        await asyncio.wait([self._claiming], timeout=min(CLAIM_WAIT_S, self._timeout_s))
        if not self._claiming.done():
            return True
        await asyncio.wait([self._prefilling])
        error = self._prefilling.exception()
        if isinstance(error, NotTested):
            raise error
        return not isinstance(error, HandoffRejected)

    async def complete(self, request: Mapping[str, Any]) -> tuple[int, Any]:
        """Return the status and the body of decode's response. Raises aiohttp.ClientError and NotTested."""
        self._is_used = True
        try:
            await self._prefilling
            response = await self._call.run_decode(request)
        except HandoffRejected as e:
            raise NotTested(str(e)) from None
        finally:
            self._close()
        if response.interruption == Interruption.NO_HANDOFF.value:
            # A restart of decode would not help.
            raise NotTested(
                Message(
                    "prefill rank {} builds another prompt from the same request",
                    "prefill rank {} 对同一请求构造出了不同的提示词",
                    self._prefill.url,
                )
            )
        return response.status, response.body or response.interruption

    def close_if_unused(self) -> None:
        if not self._is_used:
            self._close()

    async def _run_prefill(self, request: Mapping[str, Any]) -> None:
        await self._claiming
        try:
            response = await run_with_timeout(self._call.run_prefill(request), self._timeout_s)
        except (asyncio.TimeoutError, PrefillError) as e:
            if isinstance(e.__cause__, HandoffRejected):
                raise e.__cause__ from None
            raise handshake.explain_prefill_error(self._prefill, e, self._timeout_s) from None
        if response:
            raise handshake.explain_prefill_response(self._prefill, response.status, response.body)

    def _close(self) -> None:
        for step in (self._claiming, self._prefilling):
            step.cancel()
            step.add_done_callback(lambda task: task.cancelled() or task.exception())
        self._call.close()
