"""A relay carries requests through prefill and decode, whose middleware settles the blocks."""

import asyncio
import os
import signal
import sys
import time
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from tests.support.access_log import TRACEPARENT, open_access_log, wait_for_entries
from tests.support.relay import RunningRelay, relay_before
from tests.support.stage_ranks import CACHED_TOKENS, StageRank, running_ranks
from tests.support.streams import CHAT
from tests.support.waiting import until
from yrnode.injected.middleware import switch

pytestmark = pytest.mark.usefixtures("forked_programs")

ECHO = {"messages": [{"role": "user", "content": "text"}], "echo": True}


@dataclass
class Stages:
    relay: RunningRelay
    prefill: StageRank
    decode: StageRank

    async def post(self, path="/v1/completions", headers=None, **body):
        async with self.relay.http.post(self.relay.url + path, json=body, headers=headers) as response:
            return response.status, await response.json(content_type=None)

    async def serve_with(self, *ranks, **changes):
        backends = [{"url": rank.url, "group": rank.group} for rank in ranks]
        await self.relay.publish(backends=[], stage_backends=backends, **changes)

    async def queue_at(self, rank, status="WAITING"):
        """Return a client's stream, and its sequence in the scheduler of that rank."""
        rank.is_paused = True
        stream = self.relay.stream(prompt="text")
        await until(lambda: rank.submitted)
        rank.is_paused = False
        rank.submitted[0].move(status)
        return stream, rank.submitted[0]

    async def assert_blocks_stay(self):
        rounds = self.prefill.questions + 5
        await until(lambda: self.prefill.questions >= rounds or self.prefill.released)
        assert not self.prefill.released

    async def assert_released_once(self):
        await until(lambda: not self.prefill.list_claims())
        assert self.prefill.released == [self.prefill.submitted[0].request_id]


async def _unused(_):
    raise AssertionError("there is no router")


@pytest.fixture
async def stages(tmp_path):
    async with (
        running_ranks(tmp_path, "p", "d") as ranks,
        relay_before(_unused, router_url="", sends_tickets=False, max_wait=20) as relay,
    ):
        stages = Stages(relay, *ranks)
        routes = {"models": {"d": ["m"]}, "prefill_groups": {"d": ["p"]}, "has_stages": True}
        await stages.serve_with(*ranks, groups=["p", "d"], is_complete=True, **routes)
        yield stages


async def test_both_stages_get_the_traceparent_and_the_request_has_one_line(stages, tmp_path):
    await open_access_log(stages.relay, tmp_path)
    assert (await stages.post(headers={"traceparent": TRACEPARENT}, prompt="one"))[0] == 200
    assert (stages.prefill.traceparent, stages.decode.traceparent) == (TRACEPARENT, TRACEPARENT)
    [entry] = await wait_for_entries(tmp_path, 1)
    [attempt] = entry["attempts"]
    assert (entry["traceparent"], entry["outcome"], attempt["group"]) == (TRACEPARENT, "completed", "d")


async def test_each_sequence_gets_its_own_blocks_and_the_cache_count_of_prefill(stages):
    for rank in (stages.prefill, stages.decode):
        (rank.directory / switch.OFF_FILE).touch()
    choices = [{"text": text, "cached": CACHED_TOKENS} for text in ("one", "two", "one", "two")]
    assert await stages.post(prompt=["one", "two"], n=2) == (200, {"choices": choices})
    fetched = [each.sampling_params.extra_args["kv_transfer_params"] for each in stages.decode.submitted]
    assert [each["remote_request_id"] for each in fetched] == [each.request_id for each in stages.prefill.submitted]
    assert {each.sampling_params.max_tokens for each in stages.prefill.submitted} == {1}
    assert {each.sampling_params.max_tokens for each in stages.decode.submitted} == {9}


@pytest.mark.parametrize("kind", ["image", "embeddings"])
async def test_prompts_with_the_same_tokens_get_their_own_blocks_in_any_order(stages, kind):
    stages.decode.reverses_prompts = True
    _, answer = await stages.post(prompt=[{kind: "cat"}, {kind: "dog"}], n=2)
    assert [choice["text"] for choice in answer["choices"]] == ["cat", "dog"] * 2


async def test_no_path_or_header_brings_an_ordinary_prompt_to_decode(stages):
    for path in ("/v1/completions?probe=yrnode", "/v1/%63ompletions", "/a/route/of/a/plug-in"):
        _, answer = await stages.post(path, {"x-yrnode-stage": "prefill"}, prompt="text")
        assert answer["choices"][0]["text"] == "text"


async def test_a_mistake_of_the_client_gets_400_without_reaching_decode(stages):
    for body, message in [
        ({"stream": True}, "the rank's own text"),
        ({"prompt": "a", "use_beam_search": True}, "use_beam_search does not work"),
        ({"prompt": "a", "prompt_logprobs": 0}, "has no logprobs"),
        ({"prompt": "a", "echo": True, "logprobs": 0}, "has no logprobs"),
        ({"path": CHAT, **ECHO, "prompt_logprobs": 0}, "has no logprobs"),
        ({"path": CHAT, **ECHO, "logprobs": True}, "has no logprobs"),
        ({"prompt": ["a" * 600, "b" * 600]}, "send them separately"),
    ]:
        status, answer = await stages.post(**body)
        assert status == 400
        assert message in answer["error"]["message"]
    assert not stages.decode.submitted
    await stages.assert_released_once()


async def test_a_chat_with_echo_passes_both_stages_without_logprobs_of_its_prompt(stages):
    for path in (CHAT, f"{CHAT}/batch"):
        assert await stages.post(path, **ECHO) == (200, {"choices": [{"text": "text", "cached": CACHED_TOKENS}]})
    assert (await stages.relay.stream(**ECHO, logprobs=True)).status == 200
    sequences = stages.prefill.submitted + stages.decode.submitted
    assert [each.sampling_params.prompt_logprobs for each in sequences] == [None] * 6


async def test_a_decode_rank_that_would_keep_those_logprobs_finds_no_handoff(stages):
    stages.decode.package.decode.DecodeExchange.check_prompt_scores = lambda _: None
    reply = asyncio.create_task(stages.post(CHAT, **ECHO))
    await until(lambda: len(stages.prefill.submitted) > 1)
    reply.cancel()
    assert not stages.decode.submitted


async def test_the_choices_of_one_prompt_share_its_room(stages):
    assert (await stages.post(prompt="a" * 600, n=4))[0] == 200


@pytest.mark.parametrize("kind", ["image", "embeddings"])
async def test_prompts_that_differ_only_beside_their_tokens_share_no_room(stages, kind):
    assert (await stages.post(prompt=[{kind: "a" * 600}], n=4))[0] == 200
    assert (await stages.post(prompt=[{kind: "a" * 600}, {kind: "b" * 600}]))[0] == 400


class SpecOf023:
    def max_memory_usage_bytes(self, parallel):
        return 1 / parallel.decode_context_parallel_size / parallel.prefill_context_parallel_size


class SpecOf026:
    def max_memory_usage_bytes(self, parallel):
        return 1 / parallel.decode_context_parallel_size


@pytest.mark.parametrize(
    ("spec", "stage", "status"),
    [(SpecOf023, "prefill", 200), (SpecOf026, "prefill", 400), (SpecOf026, "decode", 200), (None, "prefill", 400)],
)
async def test_context_parallelism_adds_room_only_where_it_shards_the_cache(stages, monkeypatch, spec, stage, status):
    monkeypatch.setitem(sys.modules, "vllm.v1.kv_cache_interface", SimpleNamespace(FullAttentionSpec=spec))
    setattr(stages.prefill.client.vllm_config.parallel_config, f"{stage}_context_parallel_size", 2)
    assert (await stages.post(prompt=["a" * 600, "b" * 600]))[0] == status


async def test_prefill_gets_its_own_key_which_admits_no_client(stages):
    stages.prefill.key, stages.decode.key = "inner", "outer"
    prefill, decode = (
        {rank.group: {"models": ["m"], "keys": [rank.key], "next_keys": [rank.key], "generation": "1"}}
        for rank in (stages.prefill, stages.decode)
    )
    rules = {"has_outdated_router": False, "health_path": "", "further_paths": [], "node_secrets": []}
    rules |= {"test_sources": [], "gateways": [], "shares_cache": False}
    for is_guarded in (True, False):
        await stages.relay.publish(
            access={"is_guarded": is_guarded, "groups": decode, "prefill_groups": prefill, **rules}
        )
        answers = [await stages.post(headers={"x-api-key": key}, prompt="a") for key in ("outer", "inner", "other")]
        assert [status for status, _ in answers] == [200, 401, 401]


@pytest.mark.parametrize("fault", ["decode is dead", "decode is old", "prefill is old", "prefill is removed"])
async def test_nothing_is_computed_without_both_stages(stages, fault):
    if fault == "decode is dead":
        await stages.decode.stop()
    elif fault == "prefill is removed":
        await stages.serve_with(stages.decode)
        assert (await stages.relay.http.get(stages.relay.url + "/health")).status == 503
    else:
        getattr(stages, fault.split()[0]).middleware = None
    assert (await stages.post("/v1/completions?probe=yrnode", prompt="a"))[0] == 503
    assert stages.prefill.submitted == stages.decode.submitted == []


async def test_a_decode_rank_that_falls_silent_during_the_prefill_is_left(stages):
    stream, _ = await stages.queue_at(stages.prefill)
    await stages.relay.publish(departures={"d lost": {"group": "d", "cause": "lost", "incident": ""}})
    assert (await stream).parts["text"] == "text"
    assert (len(stages.prefill.submitted), len(stages.decode.submitted)) == (2, 1)


async def test_decode_refuses_another_prompt(stages):
    stages.decode.template = "Today is Monday. "
    stream = stages.relay.stream(prompt="text")
    await until(lambda: stages.prefill.released)
    assert not stages.decode.submitted
    stages.prefill.template = stages.decode.template
    assert (await stream).parts["text"] == "Today is Monday. text"


async def test_decode_never_submits_a_handoff_that_has_expired_on_its_way(stages, monkeypatch):
    monkeypatch.setattr(stages.prefill.package.prefill, "USABLE_LEASE", -1)
    stream = stages.relay.stream(prompt="text")
    await until(lambda: stages.prefill.released or stages.decode.submitted)
    assert not stages.decode.submitted
    monkeypatch.undo()
    assert (await stream).parts["text"] == "text"


@pytest.mark.parametrize("clock_lead_s", [0, 5000, -5000])
@pytest.mark.parametrize(("slow_part", "prefills"), [("server", 2), ("engine", 1)])
async def test_the_lease_begins_when_the_engine_has_finished(stages, monkeypatch, clock_lead_s, slow_part, prefills):
    lease_s = 2
    stages.prefill.clock_lead_s = clock_lead_s
    await stages.post(prompt="a quick one")
    monkeypatch.setenv("VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", str(lease_s))
    stages.prefill.submitted.clear()
    stream, sequence = await stages.queue_at(stages.prefill)
    read_output = stages.prefill.compute(sequence) if slow_part == "server" else None
    exchange = stages.prefill.package.exchange.BY_REQUEST_ID[sequence.request_id]
    expired_at_s = exchange.age_s + lease_s
    await until(lambda: exchange.age_s > expired_at_s)
    (read_output or stages.prefill.compute(sequence))()
    assert (await stream).parts["text"] == "text"
    fetched = stages.decode.submitted[-1].sampling_params.extra_args["kv_transfer_params"]["remote_request_id"]
    assert (len(stages.prefill.submitted), fetched) == (prefills, stages.prefill.submitted[-1].request_id)


@pytest.mark.parametrize("handoff_id", ["", "0" * 31, "0" * 32 + "/../escaped"])
async def test_the_id_of_a_handoff_cannot_name_another_file(stages, handoff_id):
    claims = stages.decode.package.claims
    with pytest.raises(ValueError, match="invalid"):
        claims.add_claim(handoff_id)
    assert claims.read_claim(handoff_id) is claims.ClaimState.UNKNOWN


@pytest.mark.parametrize("is_stream", [True, False])
async def test_a_preempted_request_passes_prefill_again(stages, is_stream):
    stages.decode.is_paused = True
    answer = stages.relay.stream(prompt="text") if is_stream else asyncio.create_task(stages.post(prompt="text"))
    await until(lambda: stages.decode.submitted)
    stages.decode.is_paused = False
    stages.decode.finish(stages.decode.submitted[0], "recomputed")
    answer = await answer
    assert (answer.parts if is_stream else answer[1]["choices"][0])["text"] == "text"
    assert len(stages.prefill.submitted) == 2


@pytest.mark.parametrize("status", ["WAITING", "WAITING_FOR_REMOTE_KVS"])
@pytest.mark.parametrize("ended", ["client", "relay"])
async def test_abandoned_blocks_are_released_once_and_after_their_transfer(stages, status, ended):
    stream, sequence = await stages.queue_at(stages.decode, status)
    await stages.assert_blocks_stay()
    if ended == "relay":
        os.killpg(stages.relay.process.pid, signal.SIGKILL)
    stream.cancel()
    if status != "WAITING":
        await until(sequence.is_finished)
        await stages.assert_blocks_stay()
        stages.decode.requests.clear()
    await stages.assert_released_once()
    await until(lambda: not any(rank.package.exchange.BY_REQUEST_ID for rank in (stages.prefill, stages.decode)))


async def test_blocks_that_the_connector_has_freed_are_not_released(stages):
    stream, sequence = await stages.queue_at(stages.decode, "WAITING_FOR_REMOTE_KVS")
    stages.prefill.requests.clear()
    await until(lambda: stages.decode.questions)
    stages.decode.finish(sequence)
    assert (await stream).parts["text"] == "text"
    await until(lambda: not stages.prefill.list_claims() + stages.decode.list_claims())
    assert (len(stages.prefill.submitted), stages.prefill.released) == (1, [])


async def test_a_prompt_that_finishes_just_before_its_abort_is_released(stages):
    stream, sequence = await stages.queue_at(stages.prefill)

    async def finish_instead(request_ids, internal):
        stages.prefill.client.output_processor.request_states.clear()
        stages.prefill.finish(sequence)

    stages.prefill.client.abort = finish_instead
    stream.cancel()
    await stages.assert_released_once()


async def test_an_unreachable_decode_rank_keeps_the_blocks_until_its_processes_are_gone(stages):
    ended = stages.prefill.directory / switch.ENDED_PEERS_FILE
    ended.write_text(stages.decode.url)
    os.utime(ended, (0, time.time() - 1))
    stream, _ = await stages.queue_at(stages.decode, "WAITING_FOR_REMOTE_KVS")
    await stages.decode.stop()
    stream.cancel()
    await stages.assert_blocks_stay()
    ended.write_text("http://127.0.0.1:1")
    await stages.assert_blocks_stay()
    ended.write_text(stages.decode.url)
    await stages.assert_released_once()


async def test_the_blocks_stay_if_the_scheduler_of_decode_cannot_be_asked(stages):
    stages.decode.package.plugin.reaches_engines = lambda _: False
    stream, _ = await stages.queue_at(stages.decode)
    stream.cancel()
    await until(lambda: not stages.decode.requests)
    await stages.assert_blocks_stay()


@pytest.mark.parametrize("loss", ["timeout", "restart"])
async def test_a_queued_request_begins_again_before_it_reads_reused_blocks(stages, monkeypatch, loss):
    if loss == "timeout":
        monkeypatch.setenv("VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", "1")
    stream, first = await stages.queue_at(stages.decode)
    if loss == "restart":
        stages.prefill.requests.clear()
    assert (await stream).parts["text"] == "text"
    assert first.request_id not in stages.decode.requests
    assert len(stages.prefill.submitted) >= 2


@pytest.mark.parametrize("fault", ["freed", "silent"])
async def test_a_renewed_lease_lasts_only_while_prefill_confirms_it(stages, fault):
    lease_s = 2
    stages.prefill.further_params = {"remote_kv_lease_duration": lease_s}
    stream, first = await stages.queue_at(stages.decode, "WAITING_FOR_REMOTE_KVS")
    exchange = stages.decode.package.exchange.BY_REQUEST_ID[first.request_id]
    await until(lambda: exchange.age_s > lease_s)
    assert not first.is_finished()
    claims = stages.prefill.package.claims
    claims.read_claim = lambda _: claims.ClaimState.FREE if fault == "freed" else claims.ClaimState.UNKNOWN
    assert (await stream).parts["text"] == "text"
    assert first.is_finished()
