"""The relay tries a rejected request once on another replica, and prefers others to an avoided one."""

import asyncio
import hashlib
import json
from collections import Counter

import pytest
from aiohttp import web

from tests.relay.test_relay import WHOLE, count_up
from tests.relay.test_request_records import VERSIONS
from tests.relay.test_retries import create_error, get_group, post, read_prompt, relay_before_ranks
from tests.support.relay import create_settings, create_state, relay_before
from tests.support.stage_ranks import running_ranks
from tests.support.streams import CHAT, RESPONSES, TEXT
from yrnode.injected.middleware import marks
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.policy.routing.rejections import list_rejections
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand, read_demand
from yrnode.relay.rank_choice import Target
from yrnode.relay.retry_budget import MAX_BURST

NO_TOOLS = '"auto" tool choice requires --enable-auto-tool-choice and --tool-call-parser to be set'
TOO_LONG = "This model's maximum context length is 2048 tokens. Your secret is longer."


def reject_in_stream():
    body = marks.format_mark(marks.INVALID, TOO_LONG.encode())
    return web.Response(body=body, content_type="text/event-stream")


def list_evidence(records):
    return list_rejections(SampledRequest(record, 0.0) for record in records)


async def test_the_client_gets_the_response_of_the_replica_that_accepts_and_the_record_is_evidence():
    errors = [
        (create_error(400, NO_TOOLS), "status 400: tool calls need --enable-auto-tool-choice and --tool-call-parser"),
        (create_error(404, "The model `secret` does not exist."), "status 404: the model does not exist"),
        (create_error(422, "a secret is invalid"), "status 422"),
        (create_error(500, TOO_LONG), "status 400: the request exceeds the context length"),
        (reject_in_stream(), "status 400: the request exceeds the context length"),
    ]
    seen = set()

    async def rank(request):
        prompt = await read_prompt(request)
        is_first = prompt not in seen
        seen.add(prompt)
        return errors[int(prompt)][0] if is_first else await count_up(request)

    async with relay_before_ranks(rank) as relay:
        await relay.publish(versions=VERSIONS)
        for number in range(len(errors)):
            assert (await relay.stream(prompt=str(number))).parts == WHOLE
        records = await relay.wait_for_records(len(errors))
    found = list_evidence(records)
    assert [each.description for each in found] == [description for _, description in errors]
    assert all({each.rejected.revision, each.accepted.revision} == {"1-a", "2-b"} for each in found)
    assert len({each.identity for each in found}) == len(errors)
    assert "secret" not in repr(records)


async def test_equal_requests_have_one_digest_that_is_not_their_plain_hash():
    async def rank(request):
        return create_error(400)

    async with relay_before_ranks(rank, processes=2) as relay:
        await relay.publish(versions=VERSIONS)
        await asyncio.gather(*(post(relay, "a") for _ in range(12)))
        records = await relay.wait_for_records(12)
    [digest] = {record.digest for record in records}
    assert digest not in hashlib.sha256(json.dumps({"prompt": "a"}).encode()).hexdigest()
    assert {(record.outcome, record.status, len(record.attempts)) for record in records} == {("rejected", 400, 2)}
    assert list_evidence(records) == []


async def test_a_comparison_that_fails_gives_the_client_its_error_without_a_further_attempt():
    pending = []

    async def rank(request):
        if (status := pending.pop(0)) is None:
            request.transport.abort()
        return create_error(status or 500)

    cases = [([400, second], 400) for second in (400, 401, 404, 429, 500, 503, None)]
    async with relay_before_ranks(rank) as relay:
        for statuses, expected in [*cases, ([404, 400], 400), ([404, 401], 404), ([401], 401), ([413], 413)]:
            pending += statuses
            assert ((await post(relay, "a")).status, pending) == (expected, []), statuses


async def test_a_flood_of_invalid_requests_leaves_the_comparisons_of_other_errors_and_of_a_watched_replica():
    calls = Counter()

    async def rank(request):
        prompt = await read_prompt(request)
        calls[prompt] += 1
        if prompt == "invalid" or (prompt.startswith("tools") and get_group(request) == "blue"):
            return create_error(400)
        if prompt.startswith("long") and get_group(request) == "green":
            return create_error(400, TOO_LONG)
        return web.json_response({})

    async def send_in_flood(name):
        prompts = [prompt for number in range(MAX_BURST) for prompt in (*["invalid"] * 5, f"{name} {number}")]
        answers = await asyncio.gather(*(post(relay, prompt) for prompt in prompts))
        assert [answer.status for answer in answers] == [400 if each == "invalid" else 200 for each in prompts]

    flood = 10 * MAX_BURST
    async with relay_before_ranks(rank) as relay:
        await asyncio.gather(*(post(relay, "invalid") for _ in range(flood)))
        assert flood + MAX_BURST <= calls["invalid"] < 2 * flood
        await send_in_flood("long")
        await relay.publish(watched=["blue"])
        await send_in_flood("tools")


async def test_behind_a_router_the_relay_finds_the_rejecting_rank_and_bypasses_the_router_to_avoid_it():
    calls = []

    async def rank(request):
        calls.append(get_group(request))
        return await count_up(request) if calls[-1] == "green" else create_error(400, NO_TOOLS)

    async with relay_before_ranks(rank, has_router=True) as relay:
        await relay.publish(versions=VERSIONS, watched=["blue"])
        assert (await relay.stream(model="tiny")).parts == WHOLE
        assert calls == ["v1", "blue", "green"]
        [found] = list_evidence(await relay.wait_for_records(1))
        assert (found.rejected.group, found.accepted.group) == ("blue", "green")
        await relay.publish(avoided=["blue"])
        calls.clear()
        for _ in range(400):
            assert (await relay.stream(model="tiny")).parts == WHOLE
    assert 0 < calls.count("v1") < calls.count("green") / 5


@pytest.mark.parametrize(
    ("path", "fields", "expected"),
    [
        (RESPONSES, {"input": "a", "store": False, "tools": [{"type": "function"}, 7, {"type": []}]}, False),
        (RESPONSES, {"previous_response_id": "a"}, True),
        (RESPONSES, {"store": True}, True),
        (RESPONSES, {"tools": [{"type": "mcp"}]}, True),
        (CHAT, {"store": True, "tools": 7}, False),
        (CHAT, {"kv_transfer_params": {"do_remote_prefill": True}}, True),
    ],
)
def test_requests_with_stored_state_or_tools_of_the_server_are_not_compared(path, fields, expected):
    assert read_demand("POST", path, fields, b"").has_side_effects is expected


def create_balancer(*ranks, **state):
    """A rank is named like "blue/0"."""
    balancer = Balancer(create_settings("", ""))
    backends = [{"url": rank, "group": rank.split("/")[0], "rank": rank, "capacity": 2} for rank in ranks]
    models = {backend["group"]: ["tiny"] for backend in backends}
    if "prefill_groups" in state:
        state |= {"stage_backends": backends, "models": {name: ["tiny"] for name in state["prefill_groups"]}}
        backends = []
    balancer.update(create_state() | {"backends": backends, "models": models, **state})
    return balancer


def find_rank(name):
    return Target(name, name.split("/")[0])


def collect_choices(balancer, failed=(), **fields):
    chosen = (balancer.choose(Demand("POST", TEXT, **fields), Access(), failed) for _ in range(100))
    return {f"{rank.prefill.url} {rank.url}" if rank.prefill else rank.url for rank in chosen}


RANKS = ("blue/0", "blue/1", "green/0", "red/0")
REVISIONS = {"blue": {"revision": "new"}, "green": {"revision": "new"}, "red": {"revision": "old"}}


@pytest.mark.parametrize(
    ("ranks", "state", "expected"),
    [
        (RANKS, {}, {"green/0", "red/0"}),
        (RANKS, {"watched": ["blue", "red"]}, {"green/0"}),
        (RANKS, {"watched": ["blue", "green", "red"], "versions": REVISIONS}, {"red/0"}),
        (RANKS, {"watched": ["green"], "avoided": ["red/0"]}, {"green/0"}),
        (RANKS[:2], {}, {"blue/1"}),
        (RANKS, {"prefill_groups": {"red": ["blue", "green"]}}, {"green/0 red/0"}),
        (("blue/0", "green/0", "x/0", "y/0"), {"prefill_groups": {"x": ["blue"], "y": ["green"]}}, {"green/0 y/0"}),
        (("blue/0", "green/0", "x/0"), {"prefill_groups": {"blue": ["x"], "green": ["x"]}}, {"x/0 green/0"}),
    ],
)
def test_the_sibling_is_the_rank_that_is_most_likely_to_accept(ranks, state, expected):
    assert collect_choices(create_balancer(*ranks, **state), rejected_by=find_rank("blue/0")) == expected


@pytest.mark.parametrize(
    ("avoided", "options", "expected"),
    [
        (["blue"], {}, {"green/0", "red/0"}),
        (["blue/1", "red"], {}, {"blue/0", "green/0"}),
        (["blue", "green", "red"], {}, set(RANKS)),
        (["blue"], {"ignores_avoidance": True}, set(RANKS)),
        (["blue"], {"has_previous_response": True}, set(RANKS)),
        (["blue", "red"], {"failed": [find_rank("green/0")]}, {"blue/0", "blue/1", "red/0"}),
    ],
)
def test_an_avoided_replica_gets_only_the_requests_that_no_other_can_take(avoided, options, expected):
    assert collect_choices(create_balancer(*RANKS, avoided=avoided), **options) == expected


def test_a_conversation_leaves_an_avoided_replica_unless_the_others_are_full():
    balancer = create_balancer("blue/0", "green/0", avoided=["blue"])
    balancer.record_prompt(Demand("POST", TEXT, conversation=b"a"), find_rank("blue/0"))
    assert collect_choices(balancer, conversation=b"a", size=10**6) == {"green/0"}
    with balancer.count_load(find_rank("green/0"), 2):
        assert collect_choices(balancer, conversation=b"a") == {"blue/0"}


def test_a_prefill_replica_is_avoided_too():
    balancer = create_balancer(*RANKS, prefill_groups={"red": ["blue", "green"]}, avoided=["blue"])
    assert collect_choices(balancer) == {"green/0 red/0"}


async def test_a_request_that_prefill_rejects_goes_to_another_prefill_rank(tmp_path):
    async def reject(request):
        return create_error(400, NO_TOOLS)

    async with (
        running_ranks(tmp_path, "p", "d") as ranks,
        relay_before(reject, router_url="", sends_tickets=False) as relay,
    ):
        urls = {rank.group: rank.url for rank in ranks} | {"new": relay.upstream_url}
        await relay.publish(
            groups=list(urls),
            is_complete=True,
            backends=[],
            stage_backends=[{"url": url, "group": group, "rank": f"rank/{group}/0"} for group, url in urls.items()],
            models={"d": ["m"]},
            prefill_groups={"d": ["p", "new"]},
            has_stages=True,
            versions={group: {"revision": f"of {group}", "generation": 1} for group in urls},
        )
        requests = 24
        assert [(await post(relay, str(number))).status for number in range(requests)] == [200] * requests
        found = list_evidence(await relay.wait_for_records(requests))
    assert {(each.rejected.rank, each.rejected.revision) for each in found} == {("rank/new/0", "of new")}
    assert {(each.accepted.rank, each.accepted.revision) for each in found} == {("rank/p/0", "of p")}
