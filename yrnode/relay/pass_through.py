"""Pass on a request that never waits and is received at most once: any but inference, and the daemon's tests."""

from __future__ import annotations

import time

from aiohttp import web

from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.errors import RelayError
from yrnode.relay.messages import NO_ROUTER
from yrnode.relay.rank_answers import list_possible_ranks
from yrnode.relay.rank_choice import Target
from yrnode.relay.request_log import is_test_request
from yrnode.relay.upstream import CONNECT_ERRORS, TRANSFER_ERRORS, Upstream


async def pass_through(context: RelayContext, client: RelayClient) -> web.StreamResponse:
    try:
        context.refuse_if_blocked(client)
        await _send_to_reachable_target(context, client)
    except RelayError as e:
        context.count_if_error(client.request, e.status)
        context.log.record_request(client.request, "lost" if e.status == 502 else "refused", e.status, e.code)
        if not client.response.prepared:
            return e.create_response(client.request.path)
        client.cut_off()
    else:
        context.count_if_error(client.request, client.response.status)
    return client.response


async def _send_to_reachable_target(context: RelayContext, client: RelayClient) -> None:
    balancer = context.balancer
    unreachable: list[Target] = []
    while True:
        with balancer.assign(client.demand, client.access, unreachable) as target:
            if target is None or target in unreachable or target.prefill in unreachable:
                break
            upstream = Upstream(context, client, target)
            try:
                with upstream.count_prefill_load():
                    return await _copy_answer(context, client, upstream)
            except CONNECT_ERRORS:
                unreachable.append(upstream.target)
            except TRANSFER_ERRORS:
                transport = client.request.transport
                if transport is None or transport.is_closing():
                    # A write to a client that has left raises the same errors.
                    return None
                kind = "rank" if target.group else "router"
                raise RelayError(502, "no_answer", f"the {kind} did not respond") from None
    is_router = target is not None and not target.group
    raise RelayError(503, NO_ROUTER, "the router is not running" if is_router else "no rank is available")


async def _copy_answer(context: RelayContext, client: RelayClient, upstream: Upstream) -> None:
    sent_at = time.monotonic()
    async with upstream.open() as response:
        client.take_headers(response.status, response.headers)
        client.response.content_length = response.content_length
        await client.response.prepare(client.request)
        async for data in response.content.iter_any():
            # An empty body is no answer, whatever its status.
            if response.status == 200 and client.is_inference and is_test_request(client.request):
                ranks = list_possible_ranks(upstream.target, "", context.updates.state)
                context.answers.record_answer(ranks, sent_at)
            await client.write(data)
