"""The API of vllm-router, tested with version 0.1.17.

Prefill and decode servers can be added at run time only with --enable-igw. The router then accepts a server without a
request to it, and does not retry requests to a dead one. It also routes by model, with one name for each server.
"""

from __future__ import annotations

from collections.abc import Mapping

import aiohttp

from yrnode.model.redaction import shorten_text
from yrnode.model.routing import Backend
from yrnode.programs.router.router_api import RouterError, request_router


class VllmRouter:
    """`models`: the served model's name, by group. Empty without --enable-igw."""

    def __init__(self, http: aiohttp.ClientSession, url: str, models: Mapping[str, str]) -> None:
        self._http = http
        self._url = url
        self._models = models

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        answer = await request_router(self._http, "GET", f"{self._url}/list_workers", timeout_s)
        try:
            return frozenset(map(str, answer["urls"]))
        except (KeyError, TypeError):
            raise RouterError(f"{self._url}/list_workers: {shorten_text(str(answer), 160)}") from None

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        if backend.group not in self._models:
            await self._post("add_worker", timeout_s, params={"url": backend.url})
        else:
            model = self._models[backend.group]
            worker = {"url": backend.url, "worker_type": backend.role.value, "model_id": model}
            await self._post("workers", timeout_s, json=worker)

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        await self._post("remove_worker", timeout_s, params={"url": backend.url})

    async def _post(self, path: str, timeout_s: float, **options: Mapping[str, str]) -> None:
        await request_router(self._http, "POST", f"{self._url}/{path}", timeout_s, **options)
