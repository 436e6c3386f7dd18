"""The access log shows the errors that the relay's clients get."""

import secrets
import time

from aiohttp import web

from tests.relay.test_guard import create_rules, group
from tests.relay.test_relay import DEAD, SERVING, format_event
from tests.support.relay import relay_before
from tests.support.waiting import until
from yrnode.model.traffic import WINDOW_S
from yrnode.node.reporting.access_log_watch import AccessLogFollower
from yrnode.relay.protocol import access_log
from yrnode.relay.protocol.messages import NODE_HEADER

EMBEDDINGS = "POST /v1/embeddings"
CASES = [
    ("a success", EMBEDDINGS, [200], {}, 200, 0),
    ("a successful retry", EMBEDDINGS, [503, 200], {}, 200, 0),
    ("a mistake that the rank finds", EMBEDDINGS, [400], {}, 400, 0),
    ("a mistake that the relay finds", EMBEDDINGS, [], {"json": []}, 400, 0),
    ("an API that the model lacks", EMBEDDINGS, [501], {}, 501, 0),
    ("a probe", f"{EMBEDDINGS}?probe=yrnode", [500], {}, 500, 0),
    ("a call of another node", "POST /workers", [500], {"headers": {NODE_HEADER: "node-secret"}}, 500, 0),
    ("a health check", "GET /health", [503], {"json": None}, 503, 0),
    ("an error that is passed through", "POST /tokenize", [500], {}, 500, 1),
    ("too long a wait", EMBEDDINGS, [503] * 100, {}, 503, 1),
]


async def read_errors(relay, directory):
    """Return the errors that the status would show, once the log has all earlier requests."""
    name = secrets.token_hex(8)
    await relay.http.post(f"{relay.url}/v1/embeddings", json=[], headers={"X-Request-Id": name})
    log = directory / access_log.FILE
    await until(lambda: log.exists() and name in log.read_text())
    return round(AccessLogFollower(directory).read(time.time()).clients.rates.errors * WINDOW_S)


async def test_only_the_services_failure_to_answer_a_client_is_an_error(tmp_path):
    statuses = []

    async def router(_):
        return web.Response(status=statuses.pop(0), text="text")

    async with relay_before(router, max_wait=4) as relay:
        await relay.publish(
            access=create_rules({"blue": group("")}, is_guarded=False),
            access_log={"directory": str(tmp_path), "max_bytes": 1 << 20},
        )
        for name, call, statuses[:], options, status, errors in CASES:
            method, path = call.split()
            before = await read_errors(relay, tmp_path)
            async with relay.http.request(method, relay.url + path, **{"json": {"input": "a"}, **options}) as answer:
                await answer.read()
            assert (answer.status, await read_errors(relay, tmp_path) - before) == (status, errors), name


async def test_a_stream_that_ends_with_an_error_counts_despite_its_status(tmp_path):
    async def router(_):
        return web.Response(body=format_event("a") + DEAD, content_type="text/event-stream")

    async with relay_before(router) as relay:
        await relay.publish(**SERVING, access_log={"directory": str(tmp_path), "max_bytes": 1 << 20})
        answer = await relay.stream()
        assert (answer.status, bool(answer.error), await read_errors(relay, tmp_path)) == (200, True, 1)
