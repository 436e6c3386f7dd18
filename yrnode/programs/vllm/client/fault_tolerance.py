"""A client for the fault tolerance API of one vLLM rank."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import aiohttp

from yrnode.model.check_result import CheckResult, unknown
from yrnode.model.engine_recovery import EngineRecovery, EngineState, EngineStatus
from yrnode.model.json_text import parse_json
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.decode_tests import send_test_request

PATH_SINCE_0_34 = "/v1/fault_tolerance"
EARLIER_PATH = "/fault_tolerance"
_TIMEOUT_S = 2.0
_PREFILL_TIMEOUT_S = 10.0


@dataclass
class FaultToleranceClient:
    """A client for vLLM's fault tolerance API.

    `rank_count`: of the group at its start. `path`: empty until the server has answered on one.
    """

    http: aiohttp.ClientSession
    server: ModelServer
    rank_count: int
    path: str = ""

    @property
    def is_0_34_or_later(self) -> bool:
        return self.path == PATH_SINCE_0_34

    async def read_status(self) -> EngineStatus | None:
        """Return the engines' status, or None without a valid response."""
        for path in (self.path,) if self.path else (PATH_SINCE_0_34, EARLIER_PATH):
            # The query marks the request in access logs, so that `yrnode logs` can leave it out.
            code, body = await self._request("GET", f"{path}/status?probe=yrnode")
            if code == 200:
                self.path = path
                return parse_engine_status(body, self.rank_count)
            if not code:
                break
        return None

    async def send_instruction(self, body: Mapping[str, object]) -> bool:
        """Return whether the server has accepted it. Only the status shows its result."""
        return (await self._request("POST", f"{self.path}/apply", body))[0] == 202

    async def send_test_request(self, prefill_servers: Sequence[ModelServer]) -> CheckResult:
        """Send a test without a time limit, because it may wait behind the requests that arrived during the fault."""
        try:
            return await send_test_request(self.http, self.server, prefill_servers, _PREFILL_TIMEOUT_S)
        except (aiohttp.ClientError, asyncio.TimeoutError) as e:
            # The rank may have failed too, which its own node reports.
            return unknown(describe_request_error(e))

    async def _request(self, method: str, path: str, body: object = None) -> tuple[int, bytes]:
        """Return the HTTP status, which is 0 without an answer, and the body."""
        url = self.server.url + path
        timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S)
        try:
            return await send_request(
                self.http, method, url, json=body, headers=self.server.headers, timeout=timeout, allow_redirects=False
            )
        except (aiohttp.ClientError, asyncio.TimeoutError):
            return 0, b""


def parse_engine_status(body: bytes, rank_count: int) -> EngineStatus | None:
    try:
        engine = parse_json(body)["engines"][0]
        state = EngineState.RECOVERING if engine.get("ft_state") == "recovering" else EngineState(engine["status"])
        # The mask has one number for each expert-parallel rank, so several for a rank with tensor parallelism.
        mask = engine.get("mask") or ()
        unreachable = frozenset(at * rank_count // len(mask) for at, is_masked in enumerate(mask) if is_masked)
    except (ValueError, LookupError, TypeError, AttributeError):
        return None
    exception, request_id, error = (
        str(engine.get(key) or "") for key in ("fault_info", "last_ft_request_id", "ft_error")
    )
    return EngineStatus(state, exception, unreachable, request_id, error)


def build_instruction(recovery: EngineRecovery, ranks: Sequence[str], master_address: str) -> dict[str, object]:
    """Build the body of a recovery request. `ranks`: all with which the group has started, in rank order."""
    params: dict[str, object] = {}
    if recovery.ranks_to_remove:
        params["removed_dp_ranks"] = [at for at, rank in enumerate(ranks) if rank in recovery.ranks_to_remove]
    if recovery.store_port is not None:
        params |= {"dp_master_ip": master_address, "dp_store_port": recovery.store_port}
    return {"instruction": recovery.instruction, "request_id": recovery.request_id, "params": params}
