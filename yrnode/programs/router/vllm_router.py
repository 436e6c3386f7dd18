"""The API of vllm-router, tested with versions 0.1.17 and 0.2.0.

Prefill and decode servers can be added at run time only with --enable-igw. The router then accepts a server without a
request to it, and does not retry requests to a dead one. It also routes by model, with one name for each server.

With --intra-node-data-parallel-size, it has a worker `URL@N` for each engine of a server. With --enable-igw it does
not create these itself, and cannot use them for prefill and decode. Since 0.2.0 it also rejects them in that mode. It
then runs without the flag (`engines_flag.py`), and gets the server itself, which chooses among its engines.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import aiohttp

from yrnode.config.router import Router
from yrnode.model.redaction import shorten_text
from yrnode.model.routing import Backend, Role
from yrnode.programs.router.router_api import RouterError, build_headers, request_router

ENGINES_FLAG = "intra-node-data-parallel-size"
_REJECTED_URL = "INVALID_WORKER_URL"


def count_engines(router: Router) -> int:
    """Return how many the router assumes behind each server."""
    value = str(router.args.get(ENGINES_FLAG))
    return int(value) if re.fullmatch("[1-9][0-9]{0,3}", value) else 1


class VllmRouter:
    """A client for the API of vllm-router.

    `models`: the served model's name, by group. Empty without --enable-igw. `engines`: see `count_engines`.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        url: str,
        models: Mapping[str, str],
        engines: int = 1,
        key: str = "",
        secret: str = "",
    ) -> None:
        self._http = http
        self._url = url
        self._models = models
        self._engines = engines
        self._headers = build_headers(key, secret)

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        answer = await self._request("GET", "list_workers", timeout_s)
        try:
            return frozenset(re.sub(r"@\d+$", "", str(url)) for url in answer["urls"])
        except (KeyError, TypeError):
            raise RouterError(f"{self._url}/list_workers: {shorten_text(str(answer), 160)}") from None

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        if backend.group not in self._models:
            await self._request("POST", "add_worker", timeout_s, params={"url": backend.url})
            return
        urls = self._list_workers(backend)
        try:
            await self._add_workers(backend, urls, timeout_s)
        except RouterError as e:
            if urls == [backend.url] or _REJECTED_URL not in str(e):
                raise
            await self._add_workers(backend, [backend.url], timeout_s)

    async def _add_workers(self, backend: Backend, urls: list[str], timeout_s: float) -> None:
        for url in urls:
            worker = {"url": url, "worker_type": backend.role.value, "model_id": self._models[backend.group]}
            await self._request("POST", "workers", timeout_s, json=worker)

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        for url in dict.fromkeys((*self._list_workers(backend), backend.url)):
            await self._request("POST", "remove_worker", timeout_s, params={"url": url})

    def _list_workers(self, backend: Backend) -> list[str]:
        """Return the URLs that stand for the backend in requests to the router."""
        if self._models and self._engines > 1 and backend.role is Role.REGULAR:
            return [f"{backend.url}@{engine}" for engine in range(self._engines)]
        return [backend.url]

    async def _request(self, method: str, path: str, timeout_s: float, **options: Mapping[str, str]) -> Any:
        url = f"{self._url}/{path}"
        return await request_router(self._http, method, url, timeout_s, headers=self._headers, **options)
