"""The relay records each request of a client once, and sends a sample to the daemon."""

import asyncio
import json
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from tests.relay.test_relay import WHOLE, count_up
from tests.relay.test_retries import create_error, post, relay_before_ranks
from tests.support.marked_streams import answer_request
from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT
from yrnode.injected.middleware import switch
from yrnode.policy.routing.recent_requests import KEPT_RECORDS, KEPT_S, RecentRequests, SampledRequest
from yrnode.relay.guard import EntryGuard
from yrnode.relay.protocol.error_kinds import ABORTED
from yrnode.relay.protocol.request_record import COMPLETED, LOST, AttemptRecord, RequestRecord
from yrnode.relay.protocol.sample import SAMPLE_SIZE, RecordSampler
from yrnode.relay.request_trace import is_test_request, read_response_end
from yrnode.relay.response_tokens import TokenCounts, combine_counts

VERSIONS = {"blue": {"revision": "1-a", "generation": 3}, "green": {"revision": "2-b", "generation": 4}}


async def test_a_stream_that_was_sent_twice_has_both_attempts():
    calls = []

    async def rank(request):
        calls.append(request.path.split("/")[1])
        return create_error(503) if len(calls) == 1 else await count_up(request)

    async with relay_before_ranks(rank) as relay:
        await relay.publish(versions=VERSIONS)
        assert (await relay.stream(model="tiny", prompt="a secret")).parts == WHOLE
        [record] = await relay.wait_for_records(1)
    assert (record.outcome, record.status, record.model, record.api) == (COMPLETED, 200, "tiny", TEXT)
    assert [(each.group, each.revision, each.status, each.outcome) for each in record.attempts] == [
        (calls[0], VERSIONS[calls[0]]["revision"], 503, "busy"),
        (calls[1], VERSIONS[calls[1]]["revision"], 200, COMPLETED),
    ]
    assert 0 < record.wait_s <= record.ttft_s <= record.duration_s
    assert record.events == record.attempts[1].events > 0
    assert "secret" not in repr(record)


async def test_an_attempt_that_a_working_engine_has_ended_is_marked():
    errors = [create_error(message="Internal server error")]

    async def rank(request):
        return errors.pop() if errors else await count_up(request)

    async with relay_before_ranks(rank) as relay:
        await relay.publish(versions=VERSIONS)
        assert (await relay.stream()).parts == WHOLE
        [record] = await relay.wait_for_records(1)
    assert [(each.outcome, each.error) for each in record.attempts] == [("rank_error", ABORTED), (COMPLETED, "")]


async def test_each_end_of_a_request_has_its_outcome_and_the_daemons_tests_have_no_record():
    has_arrived = asyncio.Event()

    async def rank(request):
        prompt = (await request.json())["prompt"]
        if prompt == "endless":
            has_arrived.set()
            await asyncio.Event().wait()
        return create_error(400) if prompt == "invalid" else web.json_response({"usage": {"completion_tokens": 7}})

    async with relay_before_ranks(rank) as relay:
        await relay.publish(versions=VERSIONS)
        await post(relay, "valid", "?probe=yrnode")
        await post(relay, "valid")
        await post(relay, "invalid")
        await relay.stream(model="another")
        leaving = relay.stream(prompt="endless")
        await has_arrived.wait()
        leaving.cancel()
        records = await relay.wait_for_records(4)
    assert {(each.outcome, each.status, each.code, each.completion_tokens) for each in records} == {
        ("completed", 200, "", 7),
        ("rejected", 400, "", None),
        ("refused", 404, "model_not_found", None),
        ("cancelled", 0, "", None),
    }
    assert len(records) == 4


@pytest.mark.parametrize(
    ("query", "headers"), [("?probe=yrnode", {"X-Forwarded-For": "192.0.2.7"}), ("", {"x-yrnode-secret": "guessed"})]
)
async def test_a_client_that_imitates_the_daemon_is_treated_like_any_other(query, headers):
    errors = [create_error(503)]

    async def rank(request):
        return errors.pop() if errors else web.json_response({})

    async with relay_before_ranks(rank) as relay:
        await relay.publish(versions=VERSIONS)
        async with relay.http.post(relay.url + TEXT + query, json={"prompt": "a"}, headers=headers) as response:
            assert response.status == 200
        await relay.publish()
        [record] = await relay.wait_for_records(1)
    assert record.is_inference


@pytest.mark.parametrize(
    ("remote", "sources", "is_test"),
    [("127.0.0.1", [], True), ("127.0.0.9", [], False), ("127.0.0.9", ["127.0.0.9"], True)],
)
async def test_only_this_host_and_the_nodes_send_tests(remote, sources, is_test):
    """No interface has 127.0.0.9, so it stands for another host."""
    guard = EntryGuard(awaits_rules=False)
    rules = {"is_guarded": False, "groups": {}, "has_outdated_router": False, "node_secrets": [], "health_path": ""}
    guard.update(rules | {"prefill_groups": {}, "gateways": [], "test_sources": sources, "shares_cache": False})
    transport = Mock(get_extra_info={"sockname": ("127.0.0.2", 80)}.get)
    request = make_mocked_request("POST", f"{TEXT}?probe=yrnode", transport=transport).clone(remote=remote)
    await guard.admit(request)
    assert is_test_request(request) is is_test


@pytest.mark.parametrize(
    ("path", "reason"), [(TEXT, "stop"), (CHAT, "stop"), (MESSAGES, "end_turn"), (RESPONSES, "")]
)
def test_the_end_of_a_stream_shows_its_tokens(monkeypatch, path, reason):
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    words = [json.dumps({"completion_tokens": 99, "finish_reason": "length"}), "b", "c"]
    record = create_record()
    body = {"model": "tiny", "stream_options": {"include_usage": True}}
    stream = answer_request(path, body, words)
    read_response_end(stream, record)
    assert record.finish_reason == reason
    assert combine_counts(TokenCounts(), stream, path, hides_prefill=False) == (2, None, 3)


def create_record(outcome=COMPLETED, group="blue"):
    return RequestRecord("id", 0.0, "127.0.0.1", outcome=outcome, attempts=[AttemptRecord(group=group)])


@pytest.mark.parametrize(("outcome", "is_dispute"), [("completed", True), ("cancelled", True), ("rejected", False)])
def test_the_error_event_of_a_second_replica_is_not_an_acceptance(outcome, is_dispute):
    record = create_record()
    record.attempts = [AttemptRecord(group="a", outcome="rejected"), AttemptRecord(outcome=outcome, events=2)]
    assert bool(record.find_dispute()) is is_dispute


async def test_a_key_in_the_wrong_field_is_not_recorded():
    key = "sk-of-the-batch-job"
    async with relay_before_ranks(count_up) as relay:
        await relay.publish(versions=VERSIONS)
        headers = {"Authorization": f"Bearer {key}", "X-Request-Id": f"job {key}"}
        await relay.http.post(f"{relay.url}/{key}{TEXT}", json={"model": key}, headers=headers)
        [record] = await relay.wait_for_records(1)
    assert (record.id, record.api, record.model) == ("job ***", f"/***{TEXT}", "***")


def test_a_flood_of_good_requests_hides_no_failed_one():
    sampler = RecordSampler()
    for outcome in [LOST, *[COMPLETED] * 1000]:
        sampler.add(create_record(outcome))
    samples = {sample["records"][0]["outcome"]: sample for sample in sampler.take_samples()}
    sizes = {outcome: (sample["count"], len(sample["records"])) for outcome, sample in samples.items()}
    assert sizes == {LOST: (1, 1), COMPLETED: (1000, SAMPLE_SIZE)}
    assert sampler.take_samples() == []


def test_the_daemon_keeps_a_bounded_number_of_records_for_each_group():
    recent = RecentRequests()
    rare = [SampledRequest(create_record(LOST), 1.0), SampledRequest(create_record(group="green"), 2.0)]
    recent.add([*rare, *[SampledRequest(create_record(), 3.0)] * 1000], 3.0)
    assert recent.list_since(0.0)[:2] == rare
    assert len(recent.list_since(2.0)) == KEPT_RECORDS
    recent.add([], 4.0 + KEPT_S)
    assert recent.list_since(0.0) == []


async def test_a_later_turn_is_cached_only_at_the_same_instance_of_its_rank():
    async def rank(request):
        return web.json_response({})

    messages = [{"role": "user", "content": "x" * 30_000}]

    async def send_turn(relay):
        async with aiohttp.ClientSession() as http:
            await http.post(relay.url + CHAT, json={"model": "tiny", "messages": messages, "max_tokens": 5})
        messages.extend([{"role": "assistant", "content": "a"}, {"role": "user", "content": "b"}])

    async with relay_before_ranks(rank) as relay:
        await relay.publish(versions=VERSIONS)
        await send_turn(relay)
        await send_turn(relay)
        await relay.publish(versions={name: {"revision": "1-a", "generation": 9} for name in VERSIONS})
        await send_turn(relay)
        first, second, third = sorted(await relay.wait_for_records(3), key=lambda record: record.time)
    assert [each.attempts[0].cached_size for each in (first, second, third)] == [0, first.size, 0]
    assert [each.attempts[0].repeats_opening for each in (first, second, third)] == [False, True, False]
    assert first.conversation == second.conversation == third.conversation != 0
    assert third.attempts[0].prompt_rate > second.attempts[0].prompt_rate > 0
    assert second.attempts[0].body_rate > second.attempts[0].prompt_rate
    assert first.max_tokens == 5


@pytest.mark.parametrize(
    ("message", "is_blank"),
    [
        ({"content": ""}, True),
        ({"content": None, "tool_calls": []}, True),
        ({"content": None, "tool_calls": [{"function": {"arguments": "{}"}}]}, False),
        ({"content": '{"content": ""}'}, False),
        ({"content": None, "reasoning": "First,"}, False),
    ],
)
def test_a_response_without_any_output_is_blank(message, is_blank):
    record = create_record()
    read_response_end(json.dumps({"choices": [{"message": message, "finish_reason": "length"}]}).encode(), record)
    assert record.is_blank is is_blank


@pytest.mark.parametrize(
    ("texts", "status", "is_blank", "reason"),
    [
        (["Paris."], "completed", False, ""),
        ([""], "completed", True, ""),
        ([], "completed", True, ""),
        (["Par"], "incomplete", False, "length"),
    ],
)
def test_the_responses_api_shows_a_blank_or_cut_response(texts, status, is_blank, reason):
    """The keys have vLLM's order. `metadata` and the last `text` echo the request."""
    output = [{"content": [{"text": text}], "status": "completed"} for text in texts]
    body = {"metadata": {"status": "incomplete"}, "output": output, "status": status, "text": None}
    record = create_record()
    read_response_end(json.dumps(body).encode(), record)
    assert (record.is_blank, record.finish_reason) == (is_blank, reason)
