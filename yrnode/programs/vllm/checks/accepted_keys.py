"""Check that a server accepts exactly its API keys. It gets them from variables, which not every frontend reads."""

from __future__ import annotations

from http import HTTPStatus

import aiohttp

from yrnode.model.check_params import KeyParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok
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
            return not_tested(f"its server does not respond: {describe_request_error(e)}")
        self._has_passed = not problem
        return fail(problem) if problem else ok("it requires an API key, and accepts its own")

    async def _find_problem(self) -> str:
        if await self._request_status({}) == HTTPStatus.OK:
            return "it accepts requests without its API key; restart it, without a frontend that ignores VLLM_API_KEY"
        *others, last = self.params["keys"]
        if others and await self._request_status({"Authorization": f"Bearer {last}"}) == HTTPStatus.UNAUTHORIZED:
            return f"it accepts only the first of its API keys; let it load the plug-in {PACKAGE}, or use one key"
        return ""

    async def _request_status(self, headers: dict[str, str]) -> int:
        url = f"{self.params['url']}/v1/models{PROBE_QUERY}"
        status, _ = await send_request(self.context.http, "GET", url, headers=headers, allow_redirects=False)
        return status
