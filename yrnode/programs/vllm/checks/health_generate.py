"""Request vLLM's own test of its engines, `/health_generate` (since 0.35). It needs no API key and no prompt.

A success does not replace a canary: in a data-parallel group with experts, vLLM runs no forward pass for it.
"""

from __future__ import annotations

import aiohttp

from yrnode.model.check_params import HttpParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok, unknown
from yrnode.model.json_text import decode_body
from yrnode.model.message import Message
from yrnode.model.redaction import shorten_text
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error, send_request
from yrnode.programs.vllm.client.completion import describe_error, describe_response

PATH = "/health_generate"
SERVER_TIMEOUT_FACTOR = 0.8
"""The server's timeout expires before that of the check, because its answer names the engines."""
_NOT_AVAILABLE = not_tested(Message("this vLLM has no {}", "此 vLLM 没有 {}", PATH))


class HealthGenerateCheck(Check):
    params: HttpParams
    _is_available = True

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if not self._is_available:
            return _NOT_AVAILABLE
        url = f"{self.params['url']}{PATH}?timeout_s={SERVER_TIMEOUT_FACTOR * self.spec.timeout_s:g}"
        try:
            status, body = await send_request(self.context.http, "GET", url, allow_redirects=False)
        except aiohttp.ClientError as e:
            return classify_request_error(e, Message("{}: {}", "{}：{}", PATH, describe_request_error(e)))
        self._is_available = status != 404
        return _evaluate_answer(status, body) if self._is_available else _NOT_AVAILABLE


def _evaluate_answer(status: int, body: bytes) -> CheckResult:
    if status == 200:
        return ok(Message("{}: HTTP 200", "{}：HTTP 200", PATH))
    answer = decode_body(body)
    try:
        reason = answer["reason"]
        ranks = ", ".join(map(str, answer.get("engine_ranks", ())))
    except (KeyError, TypeError):
        return unknown(Message("{}: {}", "{}：{}", PATH, describe_response(status, answer)))
    detail = shorten_text(f"{PATH}: {reason}{ranks and f' at engine {ranks}'}", 160)
    if answer.get("error"):
        detail += Message(" ({})", "（{}）", describe_error(answer))
    if b"does not implement" in body:
        return not_tested(
            Message("the workers of this vLLM do not implement {}", "此 vLLM 的 worker 未实现 {}", PATH)
        )
    # An engine sleeps only on request.
    return unknown(detail) if reason == "sleeping" else fail(detail)
