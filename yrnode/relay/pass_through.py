"""Forward the requests that must run at most once: all that are not inference, and the daemon's tests."""

from __future__ import annotations

import asyncio
import time

from aiohttp import web

from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.cors import answer_preflight, is_preflight
from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.messages import NO_ROUTER
from yrnode.relay.protocol.outcome import AttemptOutcome
from yrnode.relay.protocol.request_record import LOST, REFUSED
from yrnode.relay.rank_answers import list_possible_ranks
from yrnode.relay.rank_choice import Target
from yrnode.relay.request_trace import classify_status, is_test_request
from yrnode.relay.upstream import CONNECT_ERRORS, TRANSFER_ERRORS, Upstream
from yrnode.util.loop_monitor import get_running_time

PREFLIGHT_RETRY_S = 1.0


async def pass_through(context: RelayContext, client: RelayClient) -> web.StreamResponse:
    try:
        context.refuse_if_blocked(client)
        if is_preflight(client.request):
            return await _pass_preflight(context, client)
        await _send_to_reachable_target(context, client)
    except RelayError as e:
        end = LOST if e.status == 502 else REFUSED
        client.trace.record_end(end, e.status, e.code)
        if not client.response.prepared:
            return e.create_response(client.request.path)
        client.cut_off()
    return client.response


async def _pass_preflight(context: RelayContext, client: RelayClient) -> web.StreamResponse:
    """Forward a CORS preflight. During an outage, respond to it from the ranks' rules, or let it wait.

    A browser sends no inference request after a failed preflight. The wait does not count for `max_waiting`, or
    clients without a key could take all places.
    """
    ends_at = get_running_time() + context.settings.max_wait
    while True:
        try:
            await _send_to_reachable_target(context, client)
        except RelayError as e:
            if e.code != NO_ROUTER or get_running_time() >= ends_at:
                raise
        else:
            return client.response
        if (answer := answer_preflight(client.request, context.balancer.table.cors_rules)) is not None:
            return answer
        await asyncio.sleep(PREFLIGHT_RETRY_S)


async def _send_to_reachable_target(context: RelayContext, client: RelayClient) -> None:
    balancer = context.balancer
    unreachable: list[Target] = []
    while True:
        with balancer.assign(client.demand, client.access, unreachable) as target:
            if target is None or target in unreachable or target.prefill in unreachable:
                break
            upstream = Upstream(context, client, target)
            try:
                with upstream.track():
                    if await _copy_answer(context, client, upstream):
                        return
            except CONNECT_ERRORS:
                upstream.record.outcome = AttemptOutcome.UNAVAILABLE.name.lower()
                unreachable.append(upstream.target)
            except TRANSFER_ERRORS:
                transport = client.request.transport
                if transport is None or transport.is_closing():
                    # A write to a client that has left raises the same errors.
                    return
                upstream.record.outcome = AttemptOutcome.RESET.name.lower()
                kind = "rank" if target.group else "router"
                raise RelayError(502, "no_answer", f"the {kind} did not respond") from None
    is_router = target is not None and not target.group
    raise RelayError(503, NO_ROUTER, "the router is not running" if is_router else "no rank is available")


async def _copy_answer(context: RelayContext, client: RelayClient, upstream: Upstream) -> bool:
    """Send the request, forward its response, and return True.

    Return False without forwarding anything if another rank must be searched for a stored response.
    """
    sent_at = time.monotonic()
    async with upstream.open() as response:
        upstream.record.status = response.status
        if context.continue_search(client, upstream.chosen, response.status):
            upstream.record.outcome = AttemptOutcome.NOT_STORED.name.lower()
            return False
        client.take_headers(response.status, response.headers)
        client.response.content_length = response.content_length
        await client.response.prepare(client.request)
        async for data in response.content.iter_any():
            # An empty body is no answer, whatever its status.
            if response.status == 200 and client.is_inference and is_test_request(client.request):
                ranks = list_possible_ranks(upstream.target, "", context.updates.state)
                context.answers.record_answer(ranks, sent_at)
            await client.write(data)
    upstream.record.outcome = classify_status(response.status)
    client.trace.record_end(upstream.record.outcome, response.status)
    return True
