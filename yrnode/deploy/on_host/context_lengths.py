"""Read the longest context that each running server of a host takes."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from yrnode.deploy.on_host.environment import read_environment
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.model.json_text import parse_object
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import open_regular
from yrnode.programs.base.checks.http import send_request
from yrnode.programs.specs import create_host
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.programs.vllm.spec.rank_spec import build_rank_specs, create_rank_to_verify
from yrnode.store.http_responses import open_session

TIMEOUT_S = 10.0
_START_OR_REDUCTION = re.compile(rb"non-default args: |Auto-fit max_model_len: reduced from \d+ to (\d{1,12})")


@dataclass(frozen=True)
class LengthRequest:
    text: str
    node: str
    is_in_image: bool


@dataclass(frozen=True)
class ContextLength:
    """The most tokens that one request to a group may have.

    `accepted` is the API server's limit, and `fitting` the engine's, which may be lower.
    """

    group: str
    accepted: int
    fitting: int


def read_context_lengths(request: LengthRequest) -> list[ContextLength]:
    """Return the context length of each vLLM server of this host. One that does not respond is left out."""
    host = create_host(parse_for_host(request.text), request.node, read_environment(None, request.is_in_image))
    return asyncio.run(_read_all([rank for rank in build_rank_specs(host) if "--headless" not in rank.argv]))


async def _read_all(ranks: Sequence[ComponentSpec]) -> list[ContextLength]:
    async with open_session(ServerConnector(), TIMEOUT_S) as http:
        lengths = await asyncio.gather(*(_request_length(http, rank) for rank in ranks))
    return [
        ContextLength(rank.group or "", accepted, min(accepted, _find_reduced_length(rank.log_file) or accepted))
        for rank, accepted in zip(ranks, lengths, strict=True)
        if accepted
    ]


async def _request_length(http: aiohttp.ClientSession, rank: ComponentSpec) -> int | None:
    server = create_rank_to_verify(rank).server
    try:
        _, body = await send_request(http, "GET", f"{server.url}/v1/models", headers=server.headers)
    except (aiohttp.ClientError, asyncio.TimeoutError):
        return None
    match parse_object(body):
        case {"data": [{"max_model_len": int(length)}, *_]}:
            return length
    return None


def _find_reduced_length(log_file: Path) -> int | None:
    """Return the length to which `max-model-len: auto` has reduced the context at the last start in the rank's log.

    In vLLM 0.18, only the engine gets that result, and the API server does not.
    """
    length = None
    with contextlib.suppress(OSError), open_regular(log_file) as log:
        for found in filter(None, map(_START_OR_REDUCTION.search, log)):
            length = int(found[1]) if found[1] else None
    return length
