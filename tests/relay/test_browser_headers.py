"""The relay's own responses have the headers that a browser and a tracing client need, and grant no more."""

import asyncio
import contextlib
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from tests.relay.test_relay import format_event
from tests.support.relay import relay_before
from tests.support.streams import TEXT
from tests.support.waiting import until
from yrnode.config.load import parse_cluster_file
from yrnode.node.routing.relay_routes import build_routes
from yrnode.relay.cors import build_cors_headers

ORIGIN = "https://chat.example"
OTHER = "https://other.example"
ALLOW_ORIGIN = "Access-Control-Allow-Origin"
LISTED = {"origins": [ORIGIN], "methods": ["*"], "headers": ["*"], "allows_credentials": False}
OPEN = {**LISTED, "origins": ["*"]}
PAGE = {"Origin": ORIGIN}
PREFLIGHT = {**PAGE, "Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "content-type,x-key"}
FLAG = {"allowed-origins": json.dumps([ORIGIN])}
STREAM = {"prompt": "a", "stream": True}
DENIED = ""


@pytest.mark.parametrize(
    ("rules", "headers", "granted"),
    [
        ([LISTED], PAGE, ORIGIN),
        ([LISTED], {"Origin": OTHER}, DENIED),
        ([LISTED], {"Origin": f"{ORIGIN}.net"}, DENIED),
        ([OPEN], PAGE, "*"),
        ([OPEN], {}, DENIED),
        ([{**OPEN, "allows_credentials": True}], PAGE, ORIGIN),
        ([LISTED, {**LISTED, "origins": [ORIGIN, OTHER]}], PAGE, ORIGIN),
        ([LISTED, {**LISTED, "origins": [ORIGIN, OTHER]}], {"Origin": OTHER}, None),
        ([], PAGE, None),
        ([], {**PAGE, "Sec-Fetch-Site": "same-origin"}, DENIED),
        ([LISTED], PREFLIGHT, ORIGIN),
        ([{**LISTED, "methods": ["GET"]}], PREFLIGHT, DENIED),
        ([{**LISTED, "headers": ["Authorization"]}], PREFLIGHT, DENIED),
        ([{**LISTED, "headers": ["X-Key"]}], PREFLIGHT, ORIGIN),
    ],
)
def test_an_origin_is_granted_if_all_ranks_grant_it(rules, headers, granted):
    found = build_cors_headers(make_mocked_request("OPTIONS", TEXT, headers), rules)
    assert (found if found is None else found.get(ALLOW_ORIGIN, DENIED)) == granted


@pytest.mark.parametrize(
    ("kind", "blue", "green", "rules"),
    [
        ("relay", FLAG, FLAG, [LISTED]),
        ("relay", FLAG, {"allowed-origins": '["*"]'}, [LISTED, OPEN]),
        ("relay", FLAG, {**FLAG, "allow-credentials": True}, [LISTED, {**LISTED, "allows_credentials": True}]),
        ("relay", FLAG, {**FLAG, "allowed-methods": '["GET"]'}, [LISTED, {**LISTED, "methods": ["GET"]}]),
        ("relay", FLAG, {}, []),
        ("relay", FLAG, {"allowed-origins": json.dumps(ORIGIN)}, []),
        ("relay", FLAG, {**FLAG, "config": "/vllm.yaml"}, []),
        ("relay", FLAG, {**FLAG, "middleware": "own.Cors"}, []),
        ("vllm-router", FLAG, FLAG, []),
    ],
)
def test_the_daemon_sends_only_rules_that_it_knows(kind, blue, green, rules, tmp_path):
    groups = {
        name: {"ranks": {"n0": 1}, "devices": {"n0": [at]}, "port": 7000 + at, "model": "/m", "args": args}
        for at, (name, args) in enumerate({"blue": blue, "green": green}.items())
    }
    router = {"node": "n0", "kind": kind, "groups": list(groups)}
    file = {"cluster": "c", "nodes": {"n0": {"address": "10.0.0.1"}}, "groups": groups, "router": router}
    cluster = parse_cluster_file(json.dumps(file).encode(), "cluster.yaml", tmp_path).cluster
    assert build_routes(cluster, None)["cors_rules"] == rules


async def answer_as_rank(request):
    headers = {"X-Request-Id": "of the rank", "Vary": "Origin"}
    if request.headers.get("Origin") == OTHER:
        headers[ALLOW_ORIGIN] = OTHER
    body = format_event("a") + b"data: [DONE]\n\n"
    return web.Response(body=body, content_type="text/event-stream", headers=headers)


@contextlib.asynccontextmanager
async def relay_in_outage(rules, **settings):
    async with relay_before(answer_as_rank, router_url="", hold_headers=0.01, **settings) as relay:
        await relay.publish(backends=[], models={"blue": ["tiny"]}, cors_rules=rules)
        yield relay


async def end_outage(relay):
    await relay.publish(backends=[{"url": relay.upstream_url, "group": "blue"}])


async def test_a_held_stream_has_its_id_and_the_grant_of_the_current_rules():
    async def read_headers(**headers):
        async with relay.http.post(relay.url + TEXT, json=STREAM, headers=headers) as response:
            assert await response.content.readline() == b": waiting\n"
            return response.headers.get(ALLOW_ORIGIN), response.headers["X-Request-Id"]

    async with relay_in_outage([LISTED]) as relay:
        assert await read_headers(**PAGE, **{"X-Request-Id": "job 7/é"}) == (ORIGIN, "job 7/é")
        first, second = await read_headers(Origin=OTHER), await read_headers()
        assert (first[0], second[0]) == (None, None)
        assert first[1] != second[1]
        await relay.publish(cors_rules=[{**LISTED, "origins": [OTHER]}])
        assert (await read_headers(**PAGE))[0] is None


async def test_the_log_has_a_held_stream_under_its_id():
    async with relay_in_outage([], max_wait=1) as relay, relay.http.post(relay.url + TEXT, json=STREAM) as response:
        assert "wait_exceeded" in await response.text()
        await relay.wait_for_log(f"request {response.headers['X-Request-Id']} of client")


async def test_without_rules_a_browser_waits_for_the_headers_of_a_rank():
    async def is_waiting():
        return (await relay.publish())[0]["counts"]["waiting"]

    async with relay_in_outage([]) as relay:
        url = relay.url + TEXT
        preflight = asyncio.ensure_future(relay.http.options(url, headers={**PREFLIGHT, "Origin": OTHER}))
        stream = asyncio.ensure_future(relay.http.post(url, json=STREAM, headers={"Origin": OTHER}))
        await until(is_waiting)
        # The comments of a later stream show that those of the first one were due.
        async with relay.http.post(url, json=STREAM) as later:
            await later.content.readexactly(2 * len(b": waiting\n\n"))
        assert (preflight.done(), stream.done()) == (False, False)
        await end_outage(relay)
        for response in await asyncio.gather(preflight, stream):
            assert (response.headers[ALLOW_ORIGIN], response.headers["X-Request-Id"]) == (OTHER, "of the rank")


async def test_a_preflight_waits_no_longer_than_inference():
    async with relay_in_outage([], max_wait=0.5) as relay:
        response = await relay.http.options(relay.url + TEXT, headers=PREFLIGHT)
        assert (response.status, ALLOW_ORIGIN in response.headers) == (503, False)


async def test_a_browser_can_read_the_relays_own_answers():
    async def read_grants(origin):
        page = {"Origin": origin}
        responses = [
            await relay.http.options(relay.url + TEXT, headers=PREFLIGHT | page),
            await relay.http.get(f"{relay.url}/v1/models", headers=page),
            await relay.http.get(f"{relay.url}/health", headers=page),
            await relay.http.post(relay.url + TEXT, json={"model": "other"}, headers=page),
            await relay.http.post(relay.url + TEXT, json=[], headers=page),
        ]
        return [(response.status, response.headers.get(ALLOW_ORIGIN)) for response in responses]

    async with relay_in_outage([LISTED]) as relay:
        assert await read_grants(ORIGIN) == [(status, ORIGIN) for status in (200, 200, 503, 404, 400)]
        assert await read_grants(OTHER) == [(status, None) for status in (400, 200, 503, 404, 400)]


async def test_the_answer_of_a_rank_gets_no_grant_from_the_relay():
    async with relay_in_outage([LISTED]) as relay:
        await end_outage(relay)
        for method in ("POST", "OPTIONS"):
            response = await relay.http.request(method, relay.url + TEXT, json={"prompt": "a"}, headers=PREFLIGHT)
            assert (response.status, ALLOW_ORIGIN in response.headers) == (200, False)
