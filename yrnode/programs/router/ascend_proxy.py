"""The API of vLLM Ascend's sample proxy.

While the proxy has any requests, it only marks a backend for removal, and lists it until there are none. If such a
backend is added again, versions up to v0.20 keep it, and later ones ignore the request. New backends are used at once
up to v0.20, and after the next poll in later versions, which silently forget one that does not answer.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from urllib.parse import urlsplit

import aiohttp

from yrnode.model.redaction import shorten_text
from yrnode.model.routing import Backend, Role
from yrnode.programs.router.router_api import RouterBusy, RouterError, build_headers, request_router

ROLES = (Role.PREFILL, Role.DECODE)
ADD_POLL_PERIOD_S = 0.2
_MUST_BE_IDLE = "this version of the proxy must be idle first; wait, or run: yrnode restart router"


class AscendProxy:
    """A client for the API of vllm-ascend's sample proxy.

    `replicas`: the groups that another one can stand in for. `own_urls`: the backends of the cluster file.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        url: str,
        replicas: Collection[str] = (),
        own_urls: Collection[str] = (),
        secret: str = "",
    ) -> None:
        self._http = http
        self._url = url
        self._replicas = replicas
        self._own_urls = own_urls
        self._headers = build_headers(secret=secret)

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        listed = await self._list_by_role(timeout_s)
        return listed[Role.PREFILL] | listed[Role.DECODE]

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        # A marked backend gets requests only if the proxy has no other one.
        if backend.group in self._replicas and await self._stays_marked(backend, timeout_s):
            raise RouterBusy(_MUST_BE_IDLE)
        await self._change("add", backend.role, [backend], timeout_s)

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        # A busy proxy also marks an address that it does not list. Adding that one then ends its polling for good.
        listed = await self._list_by_role(timeout_s)
        present = (role for role in ROLES if backend.url in listed[role])
        await asyncio.gather(*(self._change("remove", role, [backend], timeout_s) for role in present))

    async def _stays_marked(self, backend: Backend, timeout_s: float) -> bool:
        """Whether the proxy lists a removed backend, and is a version that cannot cancel the removal."""
        if not any(backend.url in urls for urls in (await self._list_by_role(timeout_s)).values()):
            return False
        # The proxy reports no version. Since v0.21, its health check counts the requests.
        answer = await request_router(self._http, "GET", f"{self._url}/healthcheck", timeout_s)
        return not isinstance(answer, dict) or "request_num" in answer

    async def _list_by_role(self, timeout_s: float) -> dict[Role, frozenset[str]]:
        # There is no request for the list, but every change returns it.
        return await self._change("add", Role.PREFILL, [], timeout_s)

    async def _change(
        self, operation: str, role: Role, backends: list[Backend], timeout_s: float
    ) -> dict[Role, frozenset[str]]:
        addresses = [urlsplit(backend.url).netloc for backend in backends]
        url = f"{self._url}/instances/{operation}"
        body = {"type": role.value, "instances": addresses}
        answer = await request_router(self._http, "POST", url, timeout_s, json=body, headers=self._headers)
        try:
            return {r: frozenset(f"http://{a}" for a in answer[f"current_{r.value}_instances"]) for r in ROLES}
        except (KeyError, TypeError):
            error = answer.get("error", answer) if isinstance(answer, dict) else answer
            raise RouterError(f"{url}: {shorten_text(str(error), 160)}") from None


class ReplicaAscendProxy(AscendProxy):
    """The proxy sends every request to a prefill and a decode server, so the ranks of replicas have both roles."""

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        listed = await self._list_by_role(timeout_s)
        # A foreign server gets prompts also with a single role.
        foreign = (listed[Role.PREFILL] | listed[Role.DECODE]).difference(self._own_urls)
        return listed[Role.PREFILL] & listed[Role.DECODE] | foreign

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        if await self._stays_marked(backend, timeout_s):
            # An interrupted add may have left it with one role, and without a mark for removal.
            await self.remove_backend(backend, timeout_s)
            raise RouterBusy(_MUST_BE_IDLE)
        deadline = time.monotonic() + timeout_s
        # The proxy queues an address for only one role at a time.
        for role in ROLES:
            while backend.url not in (await self._change("add", role, [backend], timeout_s))[role]:
                if time.monotonic() >= deadline:
                    # With one role it would get requests without being listed.
                    await self.remove_backend(backend, timeout_s)
                    raise RouterError(f"{self._url}: not listed as a {role.value} server after {timeout_s:g} s")
                await asyncio.sleep(ADD_POLL_PERIOD_S)
