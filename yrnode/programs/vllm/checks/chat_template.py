"""Check whether a new revision turns a chat into the same tokens as the good one. It needs no step of the engine.

A difference is only reported: it may be intended, and some templates contain the date.
"""

from __future__ import annotations

import asyncio
import hashlib

import aiohttp

from yrnode.model.check_result import CheckResult, fail, not_tested, ok, unknown
from yrnode.model.json_text import parse_json
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import send_request
from yrnode.programs.vllm.checks.rank_check import PromptCheck
from yrnode.util.timing import run_with_timeout

_CHAT = (
    {"role": "user", "content": "How much is 12 + 30?"},
    {"role": "assistant", "content": "It is 42."},
    {"role": "user", "content": "Thanks! 请再说一遍。"},
)


class ChatTemplateCheck(PromptCheck):
    async def probe(self, subject: CheckSubject) -> CheckResult:
        is_due = self.is_due(self.params["idle_s"])
        return self.save_result(await self._compare_tokens()) if is_due else self._last

    async def _compare_tokens(self) -> CheckResult:
        group = self.params["group"]
        records = self.shared.answer_records
        was_on_trial = self.shared.is_on_trial(group)
        try:
            tokens = await run_with_timeout(self._tokenize_chat(), self.params["answer_s"])
        except (aiohttp.ClientError, asyncio.TimeoutError):
            return unknown(Message("no response from /tokenize", "/tokenize 无响应"))
        if tokens is None:
            return not_tested(Message("the server does not tokenize chats", "服务端不支持对话分词"))
        digest = hashlib.sha256(repr(tokens).encode()).hexdigest()[:16]
        if not was_on_trial:
            records.save_good(group, template=digest)
        elif records.get_good(group).template not in ("", digest):
            return fail(
                Message(
                    "a test chat has different tokens than with the good revision: template or tokenizer has changed",
                    "测试对话的 token 与稳定修订版本不同：模板或分词器已变更",
                )
            )
        return ok(Message("a test chat has {} tokens", "测试对话有 {} 个 token", len(tokens)))

    async def _tokenize_chat(self) -> list[int] | None:
        server = self.server
        url = f"{server.url}/tokenize?probe=yrnode"
        request = {"model": server.model, "messages": _CHAT}
        _, body = await send_request(self.context.http, "POST", url, json=request, headers=server.headers)
        try:
            return list(parse_json(body)["tokens"])
        except (ValueError, LookupError, TypeError):
            return None
