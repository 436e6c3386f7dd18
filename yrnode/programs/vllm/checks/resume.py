"""Prove once for each instance that it continues a cut stream. Otherwise it serves without resumption.

The test of completions decides for the whole rank. A failure of messages or responses turns off only that API.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp

from yrnode.injected.middleware import marks, switch
from yrnode.injected.middleware.handoffs import HandoffStage
from yrnode.model.check_params import ResumeParams
from yrnode.model.check_result import NOT_TESTED, CheckResult, fail, not_tested, ok, unknown
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.programs.vllm.checks.rank_check import PromptCheck
from yrnode.programs.vllm.client import completion, handshake
from yrnode.programs.vllm.client.server_kinds import COMPLETION
from yrnode.programs.vllm.client.stage_calls import PrefillError, StagePair, send_through_stages
from yrnode.programs.vllm.spec.rank_packages import write_rank_file
from yrnode.programs.vllm.spec.resumption import PROVING_FILE, read_off_reason
from yrnode.util.timing import run_with_timeout

TOKENS = 16
"""More than one step of speculative decoding has."""
LENGTHS = (TOKENS, 3 * TOKENS, 6 * TOKENS)
"""A busy API server joins steps, so a stream of one event is repeated with more tokens."""
ATTEMPTS = 3
_AGENT_APIS = (marks.MESSAGES, marks.RESPONSES)


class _NoProof(Exception):
    """The message is the reason. Another attempt may succeed."""


class ResumeCheck(PromptCheck):
    params: ResumeParams
    _result = unknown(
        Message("{}it cannot get a test stream yet", "{}暂时无法获得测试流", NOT_TESTED), passes_gate=True
    )
    _attempts = 0

    async def probe(self, subject: CheckSubject) -> CheckResult:
        directory = Path(self.params["working_dir"])
        if reason := await self.lane.run(read_off_reason, directory):
            detail = Message("it serves without resumption: {}", "正在提供服务，但不支持续传：{}", reason)
            return fail(detail) if subject.is_ready else unknown(detail, passes_gate=True)
        if self.params["is_prefill"] or self.params["is_encoder"]:
            return not_tested(Message("it does not support streaming", "不支持流式输出"))
        if self._attempts < ATTEMPTS and self._may_send(subject):
            await self.lane.run(write_rank_file, directory / PROVING_FILE)
            self._result = await self._attempt_proof(subject, directory)
        return self._result

    def _may_send(self, subject: CheckSubject) -> bool:
        group = self.params["group"]
        if self.params.get("hands_off"):
            lacks_prefill = self.get_activity(subject).lacks_handoff or not self.shared.list_handoff_peers(group)
        else:
            lacks_prefill = self.server.is_decode and not self.shared.list_prefill_servers(group)
        return not lacks_prefill and self.may_send_proof(subject)

    @property
    def _needs_handshake(self) -> bool:
        """Whether it is a decode rank behind another router than the relay, which only completions can reach."""
        return self.server.is_decode and not self.params.get("hands_off")

    async def _attempt_proof(self, subject: CheckSubject, directory: Path) -> CheckResult:
        self._attempts += 1
        try:
            result = await run_with_timeout(self._test_all_apis(subject, directory), self.spec.timeout_s / 2)
            self._attempts = ATTEMPTS
        except (handshake.NotTested, PrefillError, asyncio.TimeoutError) as e:
            result = unknown(
                Message(
                    "{}the test stream got no response: {}",
                    "{}测试流未得到响应：{}",
                    NOT_TESTED,
                    describe_request_error(e),
                ),
                passes_gate=True,
            )
        except (_NoProof, aiohttp.ClientError) as e:
            result = unknown(describe_request_error(e))
            # The server may be dying. Then its other checks fail, and this one does not run again.
            await asyncio.sleep(self.spec.period_s)
            if self._attempts < ATTEMPTS or not await self.is_alive():
                return replace(result, passes_gate=self._attempts == ATTEMPTS)
            await self.lane.run(write_rank_file, directory / switch.OFF_FILE, result.detail)
        await self.lane.run((directory / PROVING_FILE).unlink, True)
        return result

    async def _test_all_apis(self, subject: CheckSubject, directory: Path) -> CheckResult:
        """Test the resumption of each API. The tests run together, because the start waits for them."""
        apis = () if self._needs_handshake else _AGENT_APIS
        tests = {api: asyncio.create_task(self._fails_on_api(subject, api)) for api in apis}
        try:
            result = await self._cut_and_resume(subject)
            failed = [api for api, test in tests.items() if await test]
        finally:
            for test in tests.values():
                test.cancel()
        for api in failed:
            await self.lane.run(write_rank_file, directory / switch.name_off_file(api))
            result = replace(
                result,
                detail=Message("{}; streams of /v1{} do not continue", "{}；/v1{} 的流无法续传", result.detail, api),
            )
        return result

    async def _fails_on_api(self, subject: CheckSubject, api: str) -> bool:
        """Return whether the rank gives a stream on this API, and does not mark or continue it."""
        fields = {"stream": True, "temperature": 0, **_build_prompt_fields(api)}

        async def request_stream(steps: bytes) -> list[bytes] | None:
            request = {**fields, marks.ARGUMENTS: marks.create_ticket(steps)}
            status, body = await self._send(subject, f"/v1{api}", request)
            return _find_marks(body) if status == 200 and isinstance(body, str) else None

        try:
            found = await request_stream(b"")
            if found and marks.END in found:
                found = await request_stream(_take_first_half(found))
        except (aiohttp.ClientError, handshake.NotTested) as e:
            # After an exception, vLLM breaks off a stream of /v1/responses.
            return isinstance(e, aiohttp.ClientPayloadError)
        return found is not None and marks.END not in found

    async def _cut_and_resume(self, subject: CheckSubject) -> CheckResult:
        """Cut a stream, and resume it.

        The rank itself compares the replayed events. The later ones may differ, as an NPU rounds differently.
        """
        text = completion.create_short_prompt().text
        for tokens in LENGTHS:
            status, body = await self._request_stream(subject, text, tokens, b"")
            if 400 <= status < 500 or status == 501:
                return not_tested(
                    Message(
                        "it rejects the test stream ({})", "测试流被拒绝（{}）", self._describe_answer(status, body)
                    )
                )
            found = _find_marks(str(body))
            if marks.END not in found:
                raise _NoProof(
                    Message(
                        "the test stream is missing its markers ({})",
                        "测试流缺少标记（{}）",
                        self._describe_answer(status, body),
                    )
                )
            if steps := _take_first_half(found):
                break
        else:
            return not_tested(Message("the test stream has a single event", "测试流只有一个事件"))
        status, body = await self._request_stream(subject, text, tokens, steps)
        if marks.END not in _find_marks(str(body)):
            raise _NoProof(
                Message(
                    "the test stream did not continue ({})",
                    "测试流未能续传（{}）",
                    self._describe_answer(status, body),
                )
            )
        return ok(Message("an interrupted test stream was resumed", "被中断的测试流已续传"))

    def _describe_answer(self, status: int, body: Any) -> str:
        """Describe a response.

        It is redacted here, because it may be saved as the reason for serving without resumption.
        """
        return "HTTP 200" if status == 200 else self.context.redact(completion.describe_response(status, body))

    async def _request_stream(self, subject: CheckSubject, text: str, tokens: int, steps: bytes) -> tuple[int, Any]:
        http = self.context.http
        prompt = completion.Prompt(text, {marks.ARGUMENTS: marks.create_ticket(steps)})
        if self._needs_handshake:
            if not (servers := self.shared.list_prefill_servers(self.params["group"])):
                raise handshake.NotTested(Message("no prefill rank is ready", "没有就绪的 prefill rank"))
            prefill = servers[0].with_default_key(self.server)
            prompt = await handshake.prefill_prompt(http, prefill, self.spec.timeout_s / 4, prompt)
        fields = {"max_tokens": tokens, **prompt.fields, "stream": True, "ignore_eos": True}
        return await self._send(subject, COMPLETION.path, {**COMPLETION.build_fields(text), **fields})

    async def _send(self, subject: CheckSubject, path: str, fields: dict[str, Any]) -> tuple[int, Any]:
        """Raise NotTested if the stream ends for a reason that is not resumption, such as the death of prefill."""
        status, body = await self._send_to_rank(subject, path, fields)
        if any(mark.startswith((marks.FAIL, marks.INTERRUPT)) for mark in _find_marks(str(body))):
            raise handshake.NotTested(Message("the engine has ended the request", "引擎已结束该请求"))
        return status, body

    async def _send_to_rank(self, subject: CheckSubject, path: str, fields: dict[str, Any]) -> tuple[int, Any]:
        server = self.attach_owner(self.get_activity(subject))
        request = {"model": server.model, **fields}
        if not self.params.get("hands_off"):
            return await completion.send_test_request(self.context.http, server, path, request)
        if not (peers := self.shared.list_handoff_peers(self.params["group"])):
            raise handshake.NotTested(Message("no prefill rank is ready", "没有就绪的 prefill rank"))
        pair = StagePair(peers[0].with_default_key(server), server)
        response = await send_through_stages(self.context.http, pair, path, request)
        if response.stage is HandoffStage.PREFILL or response.interruption:
            raise handshake.NotTested(response.describe_error())
        return response.status, response.body


def _build_prompt_fields(api: str) -> dict[str, Any]:
    text = completion.create_short_prompt().text
    if api == marks.MESSAGES:
        return {"messages": [{"role": "user", "content": text}], "max_tokens": TOKENS}
    return {"input": text, "max_output_tokens": TOKENS, "store": False}


def _find_marks(stream: str) -> list[bytes]:
    lines = stream.encode().split(b"\n")
    return [line.removeprefix(marks.PREFIX) for line in lines if line.startswith(marks.PREFIX)]


def _take_first_half(found: list[bytes]) -> bytes:
    """Return the step marks of a stream that was cut in its middle, as a ticket has them."""
    steps = [mark for mark in found if mark.startswith(b"[")]
    return b"".join(b"," + mark for mark in steps[: len(steps) // 2 + 1])
