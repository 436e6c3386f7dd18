"""Check that prefill can release the blocks of a request that decode never fetches.

For that, the API server of each role queries its scheduler, and prefill queries decode's HTTP port.
"""

from __future__ import annotations

import asyncio

import aiohttp

from yrnode.injected.middleware import handoffs
from yrnode.model.check_params import HandoffParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.checks.rank_check import RankCheck
from yrnode.programs.vllm.client.completion import PROBE_QUERY
from yrnode.programs.vllm.spec.resumption import PACKAGE
from yrnode.util.timing import run_with_timeout

_COST = Message(
    "so the blocks of cancelled requests wait for the connector's timeout",
    "因此已取消请求的 KV 块要等到连接器超时才释放",
)


class BlockReleaseCheck(RankCheck):
    """What has worked once is not tested again."""

    params: HandoffParams
    _has_plugin = False
    _reached: frozenset[str] = frozenset()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if not self._has_plugin:
            try:
                status = await self._request_status(self.params["url"] + handoffs.SCHEDULER_PATH)
            except (aiohttp.ClientError, asyncio.TimeoutError) as e:
                return not_tested(
                    Message("its server does not respond: {}", "其服务端无响应：{}", describe_request_error(e))
                )
            if status != 200:
                return fail(
                    Message("its engine is missing the plug-in {}, {}", "其引擎缺少插件 {}，{}", PACKAGE, _COST)
                )
            self._has_plugin = True
        peers = self.shared.list_handoff_peers(self.params["group"]) if self.params["is_prefill"] else ()
        errors = await asyncio.gather(*(self._reach(peer.url) for peer in peers if peer.url not in self._reached))
        if error := next(filter(None, errors), ""):
            return fail(Message("{}, {}; open that port for this node", "{}，{}；请对本节点开放该端口", error, _COST))
        return ok(
            Message("its engine has the plug-in", "其引擎已加载插件")
            + (Message(", and it reaches the decode ranks", "，且能访问 decode rank") if peers else "")
        )

    async def _reach(self, url: str) -> str:
        """Return the error, or an empty string."""
        try:
            await self._request_status(f"{url}/health")
        except (aiohttp.ClientError, asyncio.TimeoutError) as e:
            return Message(
                "it cannot reach the decode rank {} ({})",
                "无法访问 decode rank {}（{}）",
                url,
                describe_request_error(e),
            )
        self._reached |= {url}
        return ""

    async def _request_status(self, url: str) -> int:
        request = send_request(self.context.http, "GET", url + PROBE_QUERY)
        # A probe has two steps, and must end before its own timeout.
        status, _ = await run_with_timeout(request, self.spec.timeout_s / 3)
        return status
