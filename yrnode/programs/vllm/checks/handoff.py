"""Prove once for each prefill and decode instance that the relay can hand a prompt from one role to the other.

The proof fails only if the same two ranks answer a request as a proxy sends it. Any other failure is one of a rank or
of the transfer, and belongs to the other checks.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import aiohttp

from yrnode.injected.middleware.handoffs import Interruption
from yrnode.model.check_params import HandoffParams
from yrnode.model.check_result import NOT_TESTED, CheckResult, CheckStatus, fail, not_tested, ok, unknown
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.programs.vllm.checks.rank_check import PromptCheck
from yrnode.programs.vllm.client import completion, handshake
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.server_kinds import COMPLETION
from yrnode.programs.vllm.client.stage_calls import StagePair, send_through_stages
from yrnode.programs.vllm.spec.rank_packages import read_rank_file, write_rank_file
from yrnode.programs.vllm.spec.resumption import HANDOFF_DIED_FILE, HANDOFF_PROVING_FILE, MAX_DEATHS
from yrnode.util.timing import compute_backoff, run_with_timeout

ATTEMPTS = 3
"""The number of attempts in one round. Each has another peer if there is one."""
MIN_RETRY_DELAY_S = 10.0
MAX_RETRY_DELAY_S = 3600.0
"""The longest pause between two rounds. A failed attempt may hold a block of prefill for minutes, or end a server."""
_REQUESTS_PER_ROUND = 2 * ATTEMPTS + 2
"""The length of a round in requests, with room for the pauses."""
_DIED = Message(
    "the previous servers have died in this test; a restart of its group repeats the test",
    "此前的服务进程在该测试中退出；重启其所在组后将重新测试",
)


class HandoffCheck(PromptCheck):
    """Tests the handoff between prefill and decode. Measurements: `awaits_peer` and `hook_fails`."""

    params: HandoffParams
    _result = unknown(
        Message("{}no rank of the other role is ready", "{}另一角色没有就绪的 rank", NOT_TESTED),
        passes_gate=True,
        awaits_peer=1,
    )
    _rounds = 0
    _due_at: float | None = None

    async def probe(self, subject: CheckSubject) -> CheckResult:
        directory = Path(self.params["working_dir"])
        activity = self.get_activity(subject)
        # An adopted rank is ready during its first round.
        activity.lacks_handoff = not self._is_proved
        if self._due_at is None:
            self._due_at = await self._schedule_first_round(directory)
        if self.get_time() >= self._due_at and self.may_send_proof(subject) and (pairs := self._list_pairs(subject)):
            self._rounds += 1
            await self.lane.run(write_rank_file, directory / HANDOFF_PROVING_FILE, self.params["command"])
            self._result = await self._run_round(pairs)
            delay_s = compute_backoff(MIN_RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._rounds)
            self._due_at = math.inf if self._is_proved else self.get_time() + delay_s
            if self._is_proved or await self.is_alive():
                await self.lane.run((directory / HANDOFF_PROVING_FILE).unlink, True)
        activity.lacks_handoff = not self._is_proved
        if self._result.status is CheckStatus.FAIL and not subject.is_ready:
            # Another start would fail in the same way.
            return replace(self._result, status=CheckStatus.UNKNOWN, passes_gate=True)
        return self._result

    @property
    def _is_proved(self) -> bool:
        return self._result.shown_status is CheckStatus.OK

    @property
    def _request_timeout_s(self) -> float:
        return self.spec.timeout_s / _REQUESTS_PER_ROUND

    async def _schedule_first_round(self, directory: Path) -> float:
        deaths = await self.lane.run(read_rank_file, directory / HANDOFF_DIED_FILE) or b""
        if deaths.count(self.params["command"].encode()) < MAX_DEATHS:
            return self.get_time()
        self._result = fail(_DIED, hook_fails=1)
        return self.get_time() + MAX_RETRY_DELAY_S

    def _list_pairs(self, subject: CheckSubject) -> list[StagePair]:
        """List this rank's pairs with its peers in random order, because all ranks of a group start together."""
        own = self.attach_owner(self.get_activity(subject))
        peers = self.shared.list_handoff_peers(self.params["group"])
        return [self._pair(own, peer.with_default_key(own)) for peer in random.sample(peers, len(peers))]

    def _pair(self, own: ModelServer, peer: ModelServer) -> StagePair:
        return StagePair(own, peer) if self.params["is_prefill"] else StagePair(peer, own)

    async def _run_round(self, pairs: Sequence[StagePair]) -> CheckResult:
        for attempt in range(ATTEMPTS):
            pair = pairs[attempt % len(pairs)]
            result = await self._hand_off(pair)
            if result.status is not CheckStatus.FAIL:
                return result
            # The server may be dying.
            await asyncio.sleep(self.spec.gate_period_s)
            if not await self._works_without_hook(pair):
                return not_tested(
                    Message(
                        "the ranks also fail without the relay's hook ({})",
                        "不经中继的钩子时 rank 同样失败（{}）",
                        result.detail,
                    )
                )
        return fail(result.detail, hook_fails=1)

    async def _hand_off(self, pair: StagePair) -> CheckResult:
        request = {"model": pair.decode.model, **COMPLETION.build_fields(completion.create_short_prompt().text)}
        try:
            sending = send_through_stages(self.context.http, pair, COMPLETION.path, request)
            response = await run_with_timeout(sending, self._request_timeout_s)
        except (aiohttp.ClientError, asyncio.TimeoutError) as e:
            return fail(Message("{}: {}", "{}：{}", pair, describe_request_error(e)))
        if completion.evaluate_completion(response.status, response.body).status is CheckStatus.OK:
            return ok(Message("a prompt was handed {}", "提示词交接成功：{}", pair))
        if response.status in (429, 503) and response.interruption != Interruption.NO_HANDOFF.value:
            return not_tested(
                Message("the test request was not admitted ({})", "测试请求未被接纳（{}）", response.describe_error())
            )
        return fail(Message("{}: {}", "{}：{}", pair, response.describe_error()))

    async def _works_without_hook(self, pair: StagePair) -> bool:
        http = self.context.http
        timeout_s = self._request_timeout_s / 2
        if not await self.is_alive(pair.decode):
            # Prefill would hold the block of the prompt until the connector's timeout.
            return False
        try:
            prompt = await handshake.prefill_prompt(http, pair.prefill, timeout_s)
            result = await run_with_timeout(completion.request_token(http, pair.decode, prompt), timeout_s)
        except handshake.NoBlocks:
            # A proxy gives decode the plain prompt then, which works if the roles only share a store.
            return True
        except (handshake.NotTested, aiohttp.ClientError, asyncio.TimeoutError):
            return False
        return result.status is CheckStatus.OK
