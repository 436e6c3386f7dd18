"""The API of vLLM Ascend's sample proxy.

While the proxy has any requests, it only marks a backend for removal, and lists it until there are none. If such a
backend is added again, v0.18 keeps it, and later versions ignore the request. New backends are used at once in v0.18,
and after the next poll in later versions, which silently forget one that does not answer.
"""

from __future__ import annotations

import asyncio
import time
from urllib.parse import urlsplit

import aiohttp

from yrnode.components.routers.base import RouterError, request_router
from yrnode.model.redaction import shorten_text
from yrnode.model.routing import Backend, Role

ROLES = (Role.PREFILL, Role.DECODE)
ADD_POLL_PERIOD_S = 0.2


class AscendProxy:
    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http, self._url = http, url

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        listed = await self._list_by_role(timeout_s)
        return listed[Role.PREFILL] | listed[Role.DECODE]

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        await self._change("add", backend.role, [backend], timeout_s)

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        await self._change("remove", backend.role, [backend], timeout_s)

    async def _list_by_role(self, timeout_s: float) -> dict[Role, frozenset[str]]:
        # There is no request for the list, but every change returns it.
        return await self._change("add", Role.PREFILL, [], timeout_s)

    async def _change(
        self, operation: str, role: Role, backends: list[Backend], timeout_s: float
    ) -> dict[Role, frozenset[str]]:
        addresses = [urlsplit(backend.url).netloc for backend in backends]
        url, body = f"{self._url}/instances/{operation}", {"type": role.value, "instances": addresses}
        answer = await request_router(self._http, "POST", url, timeout_s, json=body)
        try:
            return {r: frozenset(f"http://{a}" for a in answer[f"current_{r.value}_instances"]) for r in ROLES}
        except (KeyError, TypeError):
            error = answer.get("error", answer) if isinstance(answer, dict) else answer
            raise RouterError(f"{url}: {shorten_text(str(error), 160)}") from None


class ReplicaAscendProxy(AscendProxy):
    """For replicas. The proxy sends every request to a prefill and a decode server, so each backend has both roles."""

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        listed = await self._list_by_role(timeout_s)
        return listed[Role.PREFILL] & listed[Role.DECODE]

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        # The proxy queues an address for only one role at a time.
        for role in ROLES:
            while backend.url not in (await self._change("add", role, [backend], timeout_s))[role]:
                if time.monotonic() >= deadline:
                    # With one role it would get requests without being listed.
                    await self.remove_backend(backend, timeout_s)
                    raise RouterError(f"{self._url}: not listed as a {role.value} server after {timeout_s:g} s")
                await asyncio.sleep(ADD_POLL_PERIOD_S)

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        await asyncio.gather(*(self._change("remove", role, [backend], timeout_s) for role in ROLES))
