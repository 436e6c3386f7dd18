"""Each inference request has its tokens in its record and in the totals, and the client sees nothing of that."""

import asyncio
import json
from collections import Counter

import pytest
from aiohttp import web

from tests.relay.test_guard import create_rules, group
from tests.relay.test_retries import create_error, relay_before_ranks
from tests.support.relay import relay_before
from tests.support.request_records import create_stream
from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT
from tests.support.waiting import until
from yrnode.fake_vllm.replies import DONE
from yrnode.injected.middleware import journal, marks, switch
from yrnode.injected.middleware.token_meter import MeteredResponse, TokenMeter
from yrnode.relay.protocol import token_usage
from yrnode.relay.protocol.client_key import NAMED_KEY_PREFIX, hash_key
from yrnode.relay.protocol.latencies import name_model
from yrnode.relay.protocol.token_usage import OTHER_KEYS, UsageTotals, count_usage, join_rows
from yrnode.relay.response_tokens import TokenCounts, combine_counts, parse_rank_counts
from yrnode.telemetry.gauges import Gauges

EVENT = b'data: {"choices": [{"index": 0, "text": "a"}]}\n\n'
TOKENS_PER_EVENT = 3
EVENTS = 20


@pytest.fixture(autouse=True)
def identity(monkeypatch):
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))


async def stream_from_rank(request, *, ends_at=EVENTS, has_meter=True):
    """Respond as the middleware does, to a prompt of 100 tokens with 64 cached ones. End abruptly at `ends_at`."""
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    own = journal.take_ticket(await request.json())
    own.set_prompt([1])
    meter = TokenMeter()
    own.meter = meter if has_meter else None
    await response.write(own.begin())
    meter.add_prompt("", 100, 64)
    for at in range(ends_at):
        meter.completion_tokens += TOKENS_PER_EVENT
        if at >= len(own.earlier_steps):
            own.add_step([at], "length" if at == EVENTS - 1 else None)
        marked = own.mark(EVENT)
        await response.write((meter.take_mark() if has_meter else b"") + marked)
        # The relay's fast path takes only single events.
        await asyncio.sleep(0.002)
    if ends_at == EVENTS:
        await response.write(own.mark(DONE))
    return response


def read_counts(record):
    return record.prompt_tokens, record.cached_tokens, record.completion_tokens


async def read_usage(relay):
    return {(row.key, row.model): row.counts for row in join_rows(each["usage"] for each in await relay.publish())}


@pytest.mark.parametrize("fields", [{}, {"n": 2}], ids=["with step marks", "plain"])
async def test_a_stream_without_a_usage_has_its_tokens_and_no_mark(fields):
    async with relay_before_ranks(stream_from_rank) as relay:
        body = {"model": "tiny", "prompt": "a", "stream": True, **fields}
        async with relay.http.post(relay.url + TEXT, json=body) as response:
            assert await response.read() == EVENT * EVENTS + DONE
        [record] = await relay.wait_for_records(1)
        assert read_counts(record) == (100, 64, 60)
        assert await read_usage(relay) == {("", "tiny"): [1, 100, 64, 60, 0, 0, 0]}


@pytest.mark.parametrize("fields", [{}, {"n": 2}], ids=["with step marks", "plain"])
async def test_a_cancelled_stream_has_the_tokens_so_far(fields):
    async def rank(request):
        await stream_from_rank(request, ends_at=15)
        await asyncio.Event().wait()

    async with relay_before_ranks(rank) as relay:
        counts = [0]
        stream = relay.stream(counts.append, **fields)
        await until(lambda: counts[-1] == 15)
        stream.cancel()
        [record] = await relay.wait_for_records(1)
    assert (record.outcome, read_counts(record)) == ("cancelled", (100, 64, 45))


@pytest.mark.parametrize(
    ("meters", "counts", "totals"),
    [
        ((True, True), (100, 64, 60), [1, 100, 64, 60, 0, 0, 0]),
        ((False, True), (100, 64, 60), [1, 100, 64, 60, 0, 0, 0]),
        ((True, False), (100, None, None), [1, 100, 0, 0, 0, 1, 1]),
        ((False, False), (None, None, None), [1, 0, 0, 0, 1, 1, 1]),
    ],
)
async def test_a_retried_and_resumed_stream_counts_once_and_a_rank_without_a_meter_gives_no_guess(
    meters, counts, totals
):
    calls = []

    async def rank(request):
        calls.append(request)
        if len(calls) == 1:
            return create_error(503)
        if len(calls) == 2:
            return await stream_from_rank(request, ends_at=12, has_meter=meters[0])
        return await stream_from_rank(request, has_meter=meters[1])

    async with relay_before_ranks(rank) as relay:
        assert (await relay.stream(model="tiny")).events == EVENTS
        [record] = await relay.wait_for_records(1)
        assert (record.was_resumed, read_counts(record)) == (True, counts)
        assert await read_usage(relay) == {("", "tiny"): totals}


async def test_only_the_inference_of_clients_is_usage_and_the_header_stays_between_relay_and_rank():
    asked = []

    async def rank(request):
        asked.append(request.headers.getall(marks.USAGE_HEADER, []))
        if "invalid" in request.query:
            return create_error(400)
        usage = {"usage": {"input_tokens": 9, "output_tokens": 2}}
        return web.json_response(usage, headers={marks.USAGE_HEADER: "9 8 2"})

    async with relay_before_ranks(rank) as relay:
        paths = (f"{TEXT}?probe=yrnode", f"{MESSAGES}/count_tokens", f"{TEXT}?invalid", RESPONSES)
        requests = (("GET", f"{RESPONSES}/resp_1"), *(("POST", path) for path in paths))
        for method, path in requests:
            options = {"json": {"model": "tiny"}, "headers": {marks.USAGE_HEADER: "of the client"}}
            async with relay.http.request(method, relay.url + path, **options) as response:
                assert marks.USAGE_HEADER not in response.headers
        assert (asked[0], asked[1], asked[-1]) == ([], [], ["1"])
        assert await read_usage(relay) == {("", "tiny"): [1, 9, 8, 2, 0, 0, 0]}


@pytest.mark.parametrize("options", [{"separators": (",", ":")}, {}, {"sort_keys": True}])
async def test_the_counts_pass_a_router_that_drops_headers_and_encodes_the_response_again(options):
    document = {"id": "a", "choices": [{"text": marks.USAGE_FIELD}], "usage": {"prompt_tokens": 9}}

    async def router(request):
        assert journal.take_ticket(await request.json()).asks_for_usage_field
        meter = TokenMeter()
        meter.add_prompt("", 9, 8)
        return web.Response(text=json.dumps(json.loads(meter.add_field(json.dumps(document).encode())), **options))

    async with relay_before(router) as relay:
        async with relay.http.post(relay.url + TEXT, json={"prompt": "a"}) as response:
            assert await response.text() == json.dumps(document, **options)
        [record] = await relay.wait_for_records(1)
    assert read_counts(record) == (9, 8, 0)


DETAILS = {"prompt_tokens": 100, "completion_tokens": 5, "prompt_tokens_details": {"cached_tokens": 32}}
OF_MESSAGES = {
    "input_tokens": 4,
    "output_tokens": 5,
    "cache_creation_input_tokens": 64,
    "cache_read_input_tokens": 32,
}
TOOL_USE = {"content": [{"type": "tool_use", "input": {"usage": {"input_tokens": 1}, "cached_tokens": 7}}]}


@pytest.mark.parametrize(
    ("path", "body", "header", "hides_prefill", "counts"),
    [
        (CHAT, {"usage": {"prompt_tokens": 100, "completion_tokens": 5}}, b"100 0 5", False, (100, 0, 5)),
        (CHAT, {"usage": {"prompt_tokens": 100, "completion_tokens": 5}}, b"", False, (100, None, 5)),
        (CHAT, {"usage": DETAILS}, b"", False, (100, 32, 5)),
        (CHAT, {"usage": DETAILS}, b"", True, (100, None, 5)),
        (CHAT, {"usage": DETAILS}, b"100 - 5", True, (100, None, 5)),
        (CHAT, {"usage": DETAILS}, b"100 16 5", True, (100, 16, 5)),
        (CHAT, {"usage": DETAILS}, b"1020 900 10", False, (100, 32, 5)),
        (TEXT, {"usage": None}, b"100 16 5", False, (100, 16, 5)),
        (TEXT, {}, b"- - -", False, (None, None, None)),
        (TEXT, {}, b"many", False, (None, None, None)),
        (MESSAGES, {"usage": OF_MESSAGES}, b"", False, (100, 32, 5)),
        (MESSAGES, {**TOOL_USE, "usage": {"input_tokens": 100, "output_tokens": 5}}, b"", False, (100, None, 5)),
        ("/v1/rerank", {"usage": {"prompt_tokens": 100}}, b"100 0 0", False, (100, 0, 0)),
    ],
)
def test_the_ranks_counts_fill_in_what_the_usage_lacks(path, body, header, hides_prefill, counts):
    reported = parse_rank_counts(header, b"")
    found = combine_counts(reported, json.dumps(body).encode(), path, hides_prefill=hides_prefill)
    assert found == TokenCounts(*counts)


def test_choices_share_their_prompt_and_prompts_add_up():
    meter = TokenMeter()
    assert meter.format_counts() == b""
    for prompt, tokens, cached in (("a", 100, 96), ("a", 100, 32), ("b", 10, 12), ("a", 100, 96)):
        meter.add_prompt(prompt, tokens, cached)
    assert meter.format_counts() == b"110 42 0"
    meter.add_prompt("c", 5, None)
    assert meter.format_counts() == b"115 - 0"


@pytest.mark.parametrize("has_field", [True, False])
@pytest.mark.parametrize("has_header", [True, False])
async def test_a_relay_gets_the_header_and_the_field_if_it_asks_for_them(has_header, has_field):
    sent = []

    async def send(message):
        sent.append(message)

    meter = TokenMeter()
    meter.add_prompt("", 3, 0)
    response = MeteredResponse(send, meter, may_add_header=has_header, may_add_field=has_field)
    await response.send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"7")]})
    await response.send({"type": "http.response.body", "body": b'{"a":1}'})
    body = b'{"a":1,"yrnode_usage":"3 0 0"}' if has_field else b'{"a":1}'
    headers = [(b"content-length", b"%d" % len(body)), *[(marks.USAGE_HEADER.encode(), b"3 0 0")] * has_header]
    assert (sorted(sent[0]["headers"]), sent[1]["body"]) == (headers, body)


def test_the_rows_are_bounded_and_no_count_moves(monkeypatch):
    monkeypatch.setattr(token_usage, "MAX_ROWS", 3)
    totals = UsageTotals()
    for key, model in (
        ("a", "m"),
        ("a", "made up"),
        ("a", "another"),
        ("b", "m"),
        ("c", "m"),
        ("d", "m"),
        ("b", "m"),
    ):
        totals.add(key, name_model(model, [["m"]]), count_usage(create_stream()))
    requests = {(row.key, row.model): row.requests for row in totals.build_report()}
    assert requests == {("a", "m"): 1, ("a", "other"): 2, ("b", "m"): 2, (OTHER_KEYS, "m"): 2}


async def test_the_metrics_have_1000_keys_from_two_processes_and_never_decrease():
    async def rank(request):
        return web.json_response({"usage": {"prompt_tokens": 9, "completion_tokens": 2}})

    async def send_with_each_key():
        for key in keys:
            headers = {"Authorization": f"Bearer {key}", "Connection": "close"}
            async with relay.http.post(relay.url + TEXT, json={"model": "tiny"}, headers=headers) as response:
                assert response.status == 200

    async def scrape():
        reports = await relay.publish()
        assert all(report["usage"] for report in reports)
        gauges = Gauges("n0")
        gauges.set_usage(join_rows([report["usage"] for report in reports]))
        samples = [sample for family in gauges.list_families() for sample in family.samples]
        assert {sample.labels["key"] for sample in samples} == set(keys.values())
        return Counter((sample.name, sample.labels.get("type"), sample.value) for sample in samples)

    keys = {f"{NAMED_KEY_PREFIX}{number}": f"team-{number}" for number in range(1000)}
    by_hash = {hash_key(key): {"name": name, "models": []} for key, name in keys.items()}
    async with relay_before_ranks(rank, processes=2) as relay:
        groups = {name: group("sk-of-the-cluster", model="tiny") for name in ("blue", "green")}
        named_keys = {"by_hash": by_hash, "digest": "1", "sent_at": 0.0}
        await relay.publish(access=create_rules(groups), named_keys=named_keys)
        for count in (1, 2):
            await send_with_each_key()
            assert await scrape() == {
                ("yrnode_key_requests_total", None, count): 1000,
                ("yrnode_key_tokens_total", "prompt", 9 * count): 1000,
                ("yrnode_key_tokens_total", "completion", 2 * count): 1000,
                ("yrnode_key_uncounted_requests_total", "cached", count): 1000,
            }
