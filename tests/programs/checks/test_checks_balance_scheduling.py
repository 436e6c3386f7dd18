"""The variable for balance scheduling excuses a waiting rank only on a release that reads it."""

import itertools

import pytest
from aiohttp import web

from tests.programs.checks.conftest import create_context
from yrnode.programs.vllm.checks.balance_scheduling import FullRanks


@pytest.mark.parametrize(
    ("answer", "is_excused"), [({"version": "0.26.0"}, True), ({"version": "0.35.0"}, False), ({}, True)]
)
async def test_the_running_release_decides(http, serve, answer, is_excused):
    tokens = itertools.count()

    async def get_metrics(_):
        lines = {"num_requests_running": 2, "generation_tokens_total": next(tokens)}
        return web.Response(text="".join(f'vllm:{name}{{engine="0"}} {value}\n' for name, value in lines.items()))

    async def get_version(_):
        return web.json_response(answer)

    url = await serve(web.get("/metrics", get_metrics), web.get("/version", get_version))
    params = {"url": url, "group": "serve", "seats": 128, "balances_by_variable": True}
    ranks = FullRanks(create_context(http, list_group_urls=lambda _: [url]), params)
    assert [await ranks.is_any_working() for _ in range(2)] == [False, is_excused]
