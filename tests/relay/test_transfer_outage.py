"""Requests outlast an outage of the KV transfer, without flooding prefill."""

import asyncio
from collections import Counter

import pytest
from aiohttp import web

from tests.injected.middleware.test_handoff import stages  # noqa: F401
from tests.relay.test_relay import SERVING, WHOLE, count_up
from tests.relay.test_retries import create_error, post, read_prompt
from tests.support.relay import relay_before
from tests.support.waiting import until
from yrnode.injected.middleware import marks
from yrnode.relay.backoff import MAX_INTERVAL_S, RequestBackoff
from yrnode.relay.rank_choice import Target
from yrnode.relay.retry_budget import MAX_BURST

TRANSFER_OUTAGE_S = 5.0


async def test_a_request_passes_prefill_again_until_the_transfer_works(stages):  # noqa: F811
    stages.decode.fails_transfers = True
    reply = asyncio.create_task(stages.post(prompt="text"))
    await until(lambda: len(stages.prefill.submitted) > 6 or reply.done())
    stages.decode.fails_transfers = False
    status, answer = await reply
    assert status == 200
    assert answer["choices"][0]["text"] == "text"


async def test_more_streams_than_the_budget_allows_at_once_all_survive():
    attempts = Counter()

    async def router(request):
        attempts[await read_prompt(request)] += 1
        if attempts["first"] > 6:
            return await count_up(request)
        return web.Response(body=marks.DONE + b"\n\n", content_type="text/event-stream")

    async with relay_before(router) as relay:
        await relay.publish(**SERVING, has_prefill=True)
        first = relay.stream(prompt="first")
        await until(lambda: attempts["first"] > 5 or first.done())
        streams = await asyncio.gather(first, *(relay.stream(prompt=str(each)) for each in range(2 * MAX_BURST)))
    assert [stream.parts for stream in streams] == [WHOLE] * len(streams)
    assert min(attempts.values()) > 1


def test_further_pairs_of_ranks_do_not_shorten_the_backoff():
    backoff = RequestBackoff()
    for number in range(10):
        backoff.record_failure(Target(f"http://decode{number}", "decode"), 0, now=0)
        due_at = backoff.record_common_failure(now=0)
    assert due_at >= 2


@pytest.mark.long
@pytest.mark.windows({"yrnode.relay.retry_policy.TRANSFER_OUTAGE_S": TRANSFER_OUTAGE_S})
async def test_a_lasting_outage_ends_with_an_error_that_names_the_transfer():
    attempts = []

    async def router(request):
        attempts.append(request)
        return create_error(message="Internal server error")

    async with relay_before(router) as relay:
        await relay.publish(**SERVING, has_prefill=True)
        answer = await post(relay, "a")
        error = (await answer.json())["error"]
    assert (answer.status, error["code"]) == (502, "no_answer")
    assert f"aborted {len(attempts)} attempts, probably because the KV transfer" in error["message"]
    # Seven attempts have a shorter interval before them. Jitter can halve the later ones.
    assert 5 <= len(attempts) <= 7 + TRANSFER_OUTAGE_S / (MAX_INTERVAL_S / 2)
