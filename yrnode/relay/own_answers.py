"""Respond to the requests that no single rank can: the list of all models, and without a router the health check."""

from __future__ import annotations

import asyncio
import contextlib
import json
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp import web

from yrnode.relay.access import Access
from yrnode.relay.context import RelayContext
from yrnode.relay.errors import RelayError
from yrnode.relay.headers import build_request_headers
from yrnode.relay.protocol.paths import PathKind, classify_path
from yrnode.relay.rank_choice import Target
from yrnode.relay.routes import list_model_names

MODELS_PATH = "/v1/models"
MODELS_TIMEOUT = aiohttp.ClientTimeout(total=2.0)
_KEPT_HEADERS = ("access-control-", "vary")


@dataclass
class _ModelList:
    """The response of one server to `/v1/models`. `cards` has its models in OpenAI's format, by name."""

    cards: dict[str, Any] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    rejects_key: bool = False


async def answer_itself(context: RelayContext, request: web.Request, access: Access) -> web.Response | None:
    """Return the relay's own response to a request for the models or the health, or None to forward the request."""
    table = context.balancer.table
    if request.method not in ("GET", "HEAD"):
        return None
    if request.path == MODELS_PATH and table.models:
        return _join_lists(await _collect_lists(context, request, access), access)
    if context.balancer.router is None and classify_path(request.path) is PathKind.HEALTH:
        if table.ranks or request.path == "/liveness":
            return web.json_response({"status": "ok"})
        return RelayError(503, "no_rank", "no rank serves").create_response(request.path)
    return None


async def _collect_lists(context: RelayContext, request: web.Request, access: Access) -> list[_ModelList]:
    """Fetch the list of models from one rank of each group, or from a router that has its own.

    Only a rank has a model's limits and its loaded adapters. The cluster file supplies the names for a group that is
    down.
    """
    table = context.balancer.table
    if (table.has_custom_router or (table.has_stages and not table.has_several_models)) and context.balancer.router:
        own = await _request_list(context, request, access, context.balancer.router)
        if own.cards or (own.rejects_key and table.has_custom_router):
            return [own]
    ranks = {rank.group: rank for rank in table.ranks if access.may_use(rank.group)}
    lists = await asyncio.gather(*(_request_list(context, request, access, rank) for rank in ranks.values()))
    by_group = dict(zip(ranks, lists, strict=True))
    return [
        _complete_list(by_group.get(group, _ModelList()), list_model_names(table, [group]))
        for group in filter(access.may_use, table.models)
    ]


async def _request_list(context: RelayContext, request: web.Request, access: Access, target: Target) -> _ModelList:
    """Fetch one server's list of models. It is empty if the server does not respond in OpenAI's format."""
    found = _ModelList()
    headers = access.authorize(build_request_headers(request, "accept-encoding"), target.group, "")
    url = target.url + MODELS_PATH
    with contextlib.suppress(aiohttp.ClientError, asyncio.TimeoutError, ValueError, LookupError, TypeError):
        async with context.http.get(url, headers=headers, timeout=MODELS_TIMEOUT, allow_redirects=False) as answer:
            is_rejected = answer.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
            found.rejects_key = is_rejected and not access.is_key_changing(target.group, "")
            found.headers = {k: v for k, v in answer.headers.items() if k.lower().startswith(_KEPT_HEADERS)}
            found.cards = {card["id"]: card for card in json.loads(await answer.read())["data"]}
    return found


def _complete_list(found: _ModelList, names: list[str]) -> _ModelList:
    if found.cards or found.rejects_key:
        return found
    return _ModelList({name: {"id": name, "object": "model", "created": 0, "owned_by": "vllm"} for name in names})


def _join_lists(lists: list[_ModelList], access: Access) -> web.Response:
    if lists and all(found.rejects_key for found in lists):
        raise RelayError(401, "invalid_api_key", "the API key is missing or wrong")
    joined = _ModelList()
    for found in lists:
        joined.headers |= found.headers
        for name, card in found.cards.items():
            # A rank's card has more fields than one from the cluster file.
            joined.cards[name] = max(joined.cards.get(name, card), card, key=len)
    cards = [card for name, card in joined.cards.items() if access.key.may_name(name)]
    return web.json_response({"object": "list", "data": cards}, headers=joined.headers)
