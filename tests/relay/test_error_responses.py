"""The relay counts the errors that its clients get."""

from aiohttp import web

from tests.relay.test_relay import DEAD, SERVING, format_event
from tests.support.relay import relay_before
from yrnode.relay.protocol.messages import NODE_HEADER

EMBEDDINGS = "POST /v1/embeddings"
CASES = [
    ("a success", EMBEDDINGS, [200], {}, 200, 0),
    ("a successful retry", EMBEDDINGS, [503, 200], {}, 200, 0),
    ("a mistake that the rank finds", EMBEDDINGS, [400], {}, 400, 0),
    ("a mistake that the relay finds", EMBEDDINGS, [], {"json": []}, 400, 0),
    ("an API that the model lacks", EMBEDDINGS, [501], {}, 501, 0),
    ("a probe", f"{EMBEDDINGS}?probe=yrnode", [500], {}, 500, 0),
    ("a call of another node", "POST /workers", [500], {"headers": {NODE_HEADER: "a"}}, 500, 0),
    ("a health check", "GET /health", [503], {}, 503, 0),
    ("an error that is passed through", "POST /tokenize", [500], {}, 500, 1),
    ("too long a wait", EMBEDDINGS, [503] * 100, {}, 503, 1),
]


async def read_errors(relay):
    return sum(report["errors"] for report in await relay.publish())


async def test_only_the_services_failure_to_answer_a_client_is_an_error():
    statuses = []

    async def router(_):
        return web.Response(status=statuses.pop(0), text="text")

    async with relay_before(router, max_wait=4) as relay:
        for name, call, statuses[:], options, status, errors in CASES:
            method, path = call.split()
            before = await read_errors(relay)
            async with relay.http.request(method, relay.url + path, **{"json": {"input": "a"}, **options}) as answer:
                await answer.read()
            assert (answer.status, await read_errors(relay) - before) == (status, errors), name


async def test_a_stream_that_ends_with_an_error_counts_despite_its_status():
    async def router(_):
        return web.Response(body=format_event("a") + DEAD, content_type="text/event-stream")

    async with relay_before(router) as relay:
        await relay.publish(**SERVING)
        answer = await relay.stream()
        assert (answer.status, bool(answer.error), await read_errors(relay)) == (200, True, 1)
