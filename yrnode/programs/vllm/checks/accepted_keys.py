"""Check that a server accepts exactly its API keys. It gets them from variables, which not every frontend reads."""

from __future__ import annotations

from http import HTTPStatus

import aiohttp

from yrnode.model.check_params import KeyParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.client.completion import PROBE_QUERY
from yrnode.programs.vllm.spec.resumption import PACKAGE


class AcceptedKeysCheck(Check):
    """A server keeps its keys, so a success is not tested again."""

    params: KeyParams
    _has_passed = False

    async def probe(self, subject: CheckSubject) -> CheckResult:
        try:
            problem = "" if self._has_passed else await self._find_problem()
        except aiohttp.ClientError as e:
            return not_tested(
                Message("its server does not respond: {}", "其服务端无响应：{}", describe_request_error(e))
            )
        self._has_passed = not problem
        return (
            fail(problem)
            if problem
            else ok(Message("it requires an API key, and accepts its own", "要求 API 密钥，且接受自己的密钥"))
        )

    async def _find_problem(self) -> str:
        if await self._request_status({}) == HTTPStatus.OK:
            return Message(
                "it accepts requests without its API key; restart it, without a frontend that ignores VLLM_API_KEY",
                "接受不带 API 密钥的请求；请去掉忽略 VLLM_API_KEY 的前端后重启",
            )
        *others, last = self.params["keys"]
        if others and await self._request_status({"Authorization": f"Bearer {last}"}) == HTTPStatus.UNAUTHORIZED:
            return Message(
                "it accepts only the first of its API keys; let it load the plug-in {}, or use one key",
                "只接受第一个 API 密钥；请让它加载插件 {}，或只使用一个密钥",
                PACKAGE,
            )
        return ""

    async def _request_status(self, headers: dict[str, str]) -> int:
        url = f"{self.params['url']}/v1/models{PROBE_QUERY}"
        status, _ = await send_request(self.context.http, "GET", url, headers=headers, allow_redirects=False)
        return status
