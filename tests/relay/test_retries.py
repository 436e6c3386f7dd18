"""Retries never make a fault larger. The relay runs in front of scripted ranks, or of a scripted router."""

import asyncio
import contextlib
import hashlib
from collections import Counter

import pytest
from aiohttp import web

from tests.relay.test_relay import SERVING, WHOLE, count_up, remove
from tests.support.marked_streams import answer_request
from tests.support.relay import relay_before
from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT
from tests.support.waiting import until
from yrnode.injected.middleware import marks, switch
from yrnode.relay.errors import parse_error_event
from yrnode.relay.retry_budget import MAX_BURST

ENGINE_DEAD = "The server had an error while processing your request."


def create_error(status=500, message="cannot fetch the secret image", **options):
    return web.json_response({"error": {"message": message, "code": status}}, status=status, **options)


def get_group(request):
    return request.path.split("/")[1]


async def read_prompt(request):
    return (await request.json())["prompt"]


@contextlib.asynccontextmanager
async def relay_before_ranks(handler, groups=("blue", "green"), *, has_router=False, **settings):
    """The relay chooses the rank, whose URL ends with its group. A task plays the daemon."""

    async def keep_publishing():
        while True:
            await asyncio.sleep(0.5)
            await relay.publish()

    kind = "vllm-router" if has_router else "relay"
    defaults = {"hold_headers": 60} if has_router else {"hold_headers": 60, "router_url": ""}
    async with relay_before(handler, **(defaults | settings)) as relay:
        backends = [{"url": f"{relay.upstream_url}/{group}", "group": group} for group in groups]
        models = {group: ["tiny"] for group in groups}
        await relay.publish(groups=groups, is_complete=True, backends=backends, models=models, router_kind=kind)
        daemon = asyncio.create_task(keep_publishing())
        try:
            yield relay
        finally:
            daemon.cancel()


async def post(relay, prompt, query=""):
    url = f"{relay.url}/v1/completions{query}"
    async with relay.http.post(url, json={"prompt": prompt}, headers={"X-Request-Id": "job 7"}) as answer:
        await answer.read()
        return answer


@pytest.mark.parametrize("status", [429, 503])
async def test_a_request_waits_for_busy_ranks_and_the_relay_reports_an_overload(status):
    rejections = []
    is_full = True

    async def rank(request):
        if not is_full:
            return await count_up(request)
        rejections.append(get_group(request))
        return create_error(status)

    async def is_overloaded():
        return (await relay.publish())[0]["is_overloaded"]

    async with relay_before_ranks(rank, groups=("blue", "green", "red")) as relay:
        assert not await is_overloaded()
        stream = relay.stream()
        await until(lambda: len(rejections) > 11)
        await until(is_overloaded)
        assert (await relay.read_counts()).waiting == 1
        is_full = False
        assert (await stream).parts == WHOLE
        assert (await relay.read_counts()).waiting == 0


async def test_retry_after_closes_only_the_rank_that_has_sent_it():
    seen = []

    async def rank(request):
        seen.append(get_group(request))
        return create_error(429, headers={"Retry-After": "60"})

    async with relay_before_ranks(rank, max_wait=3) as relay:
        assert (await post(relay, "a")).status == 503
        await relay.wait_for_log("refused: 503 wait_exceeded; last failure: the rank was busy")
    assert sorted(seen) == ["blue", "green"]


async def test_too_long_a_context_gets_400_after_one_comparison_although_the_rank_gives_500():
    messages = [
        "This model's maximum context length is 2048 tokens.",
        "The decoder prompt (length 3000) is longer than the maximum model length of 2048.",
        "Input length (3000) exceeds model's maximum context length (2048).",
        "max_completion_tokens=9000 cannot be greater than max_model_len=max_total_tokens=2048.",
    ]
    seen = []

    async def rank(request):
        seen.append(await read_prompt(request))
        return create_error(message=seen[-1])

    async with relay_before_ranks(rank) as relay:
        for message in messages:
            answer = await relay.http.post(f"{relay.url}/v1/messages", json={"prompt": message, "stream": True})
            error = (await answer.json())["error"]
            assert (answer.status, error["type"], error["message"]) == (400, "invalid_request_error", message)
    assert Counter(seen) == dict.fromkeys(messages, 2)


async def test_an_empty_answer_to_a_test_does_not_make_requests_bad():
    attempts = []

    async def rank(request):
        if not request.query:
            attempts.append(request)
        return web.json_response({}) if len(attempts) > 2 else web.Response()

    async def send_test():
        await post(relay, "test", "?probe=yrnode")
        if len(attempts) == 2:
            await asyncio.wait([answer], timeout=1)
            await relay.publish(departures={"blue 2": {"group": "blue", "cause": "other", "incident": ""}})
        return answer.done()

    async with relay_before_ranks(rank, groups=("blue",)) as relay:
        answer = asyncio.create_task(post(relay, "a"))
        await until(send_test)
        assert answer.result().status == 200


@pytest.mark.parametrize("query", ["", "?probe=yrnode"], ids=["another request", "a test"])
async def test_the_second_error_is_passed_on_when_its_rank_answers(query):
    seen = []

    async def rank(request):
        if await read_prompt(request) != "secret":
            return web.json_response({})
        seen.append(get_group(request))
        return create_error()

    async def send_others():
        await asyncio.gather(*(post(relay, str(number), query) for number in range(24)))
        return bad.done()

    async with relay_before_ranks(rank) as relay:
        # Time alone ends no request while the daemon reports a fault.
        await relay.publish(is_complete=False)
        bad = asyncio.create_task(post(relay, "secret"))
        await until(send_others)
        log = await relay.wait_for_log("request job_7 of client 127.0.0.1 lost: 500 upstream_error")
    assert (bad.result().status, sorted(seen)) == (500, ["blue", "green"])
    assert "secret" not in log


@pytest.mark.parametrize("path", [TEXT, CHAT, MESSAGES, RESPONSES])
@pytest.mark.parametrize("kind", ["resumable", "not resumable", "resumed after a break"])
async def test_an_error_in_the_middle_of_a_stream_is_passed_on(path, kind, monkeypatch):
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    attempts = []

    async def rank(request):
        body = await request.json()
        if not body.get("stream"):
            return web.json_response({})
        attempts.append(body)
        stream = answer_request(path, body, "abcdefghijkl", fails_at=10)
        if path == RESPONSES:
            # vLLM has this event only for some errors, and otherwise breaks the stream off.
            stream += b'event: error\ndata: {"type":"error","error":{"message":"the engine has died","code":500}}\n\n'
        if len(attempts) == 1 and kind == "resumed after a break":
            stream = stream[: stream.index(b"the engine has died")]
        text = b"a later error" if len(attempts) > 1 and kind == "resumable" else b"the parser has failed"
        return web.Response(body=stream.replace(b"the engine has died", text), content_type="text/event-stream")

    async def send_others():
        await asyncio.gather(*(post(relay, str(number)) for number in range(24)))
        return stream.done()

    async with relay_before_ranks(rank, sends_tickets=kind != "not resumable") as relay:
        response = await relay.http.post(relay.url + path, json={"model": "tiny", "prompt": "a", "stream": True})
        stream = asyncio.create_task(response.text())
        await until(send_others)
    *events, error = stream.result().strip().split("\n\n")
    assert [sum(f'"{word}"' in event for event in events) for word in "abcdefghijk"] == [1] * 10 + [0]
    assert parse_error_event(error.encode()).body.count(b'"message":"the parser has failed"')
    assert error.startswith("event: error\n") == (path in (MESSAGES, RESPONSES))
    assert (len(attempts) == 1) == (kind == "not resumable")


async def test_the_error_of_a_rank_that_has_not_taken_the_ticket_is_not_passed_on():
    attempts = []

    async def rank(request):
        if not (await request.json()).get("stream"):
            return web.json_response({})
        attempts.append(request)
        return await count_up(request, 10) if len(attempts) == 1 else create_error(message=await request.text())

    async def send_others():
        await asyncio.gather(*(post(relay, str(number)) for number in range(24)))
        return answer.done()

    async with relay_before_ranks(rank) as relay:
        answer = relay.stream()
        await until(send_others)
    assert answer.result().error["code"] == "stream_lost"
    assert marks.TICKET not in str(answer.result().error)


async def test_retries_beyond_the_budget_are_not_dropped():
    attempts = Counter()

    async def router(request):
        prompt = await read_prompt(request)
        attempts[prompt] += 1
        return web.Response(status=502) if attempts[prompt] == 1 else web.json_response({})

    async with relay_before(router, max_waiting=1, max_wait=3) as relay:
        answers = await asyncio.gather(*(post(relay, str(number)) for number in range(3 * MAX_BURST)))
    assert ({answer.status for answer in answers}, set(attempts.values())) == ({200}, {2})


@pytest.mark.parametrize(("status", "named"), [(500, "request-timeout-secs"), (504, "timeout")])
async def test_an_answer_that_has_outlasted_a_timeout_is_not_computed_again(status, named):
    seen = []

    async def router(request):
        seen.append(request)
        await asyncio.sleep(0.2)
        return web.Response(status=status, text="error sending request")

    async with relay_before(router) as relay:
        await relay.publish(**SERVING, router_timeout_s=0.1)
        answer = await post(relay, "a")
    assert (answer.status, answer.headers["X-Should-Retry"], len(seen)) == (504, "false", 1)
    assert named in await answer.text()


@pytest.mark.parametrize("tokens", [0, 10])
async def test_a_silent_stream_ends_after_max_wait(tokens):
    async def rank(request):
        await count_up(request, tokens)
        await asyncio.Event().wait()

    async with relay_before_ranks(rank, max_wait=1) as relay:
        assert (await relay.stream()).error["code"] == "answer_timeout"
        assert (await relay.read_counts()).lost == 1


async def test_a_fault_moves_only_the_requests_of_its_rank():
    seen = Counter()
    finish = asyncio.Event()

    async def rank(request):
        seen[get_group(request)] += 1
        await finish.wait()
        return web.json_response({})

    async with relay_before_ranks(rank) as relay:
        answers = asyncio.gather(*(post(relay, str(number)) for number in range(20)))
        await until(lambda: seen.total() == 20)
        moved = seen["blue"]
        await relay.publish(**remove("hung"))
        await until(lambda: seen["green"] == 20)
        finish.set()
        assert {answer.status for answer in await answers} == {200}
        assert 0 < moved == seen["blue"] == (await relay.read_counts()).delayed


class CrashingEngine:
    """It raises when it has all requests of a burst, and later whenever it gets the poison request."""

    def __init__(self, burst):
        self.relay = None
        self.crashes = 0
        self.most_at_once = 0
        self._burst = burst
        self._running = Counter()

    async def handle(self, request):
        crashes_before = self.crashes
        self._running[crashes_before] += 1
        if self.crashes:
            self.most_at_once = max(self.most_at_once, self._running[crashes_before])
            is_poison = await read_prompt(request) == "poison"
            await asyncio.sleep(0.1 if is_poison else 0.2)
        else:
            await until(lambda: self.crashes or self._running[0] == self._burst)
            is_poison = not self.crashes
        self._running[crashes_before] -= 1
        if is_poison:
            self.crashes += 1
            # The first process that receives this cancels the handler.
            await asyncio.shield(self.relay.publish(**remove("raised", str(self.crashes))))
        return await count_up(request) if self.crashes == crashes_before else create_error(message=ENGINE_DEAD)


@pytest.mark.parametrize(
    ("innocent", "poison", "processes", "max_crashes"), [(96, 0, 1, 1), (64, 1, 1, 3), (64, 3, 2, 3), (4, 1, 1, 2)]
)
async def test_suspects_are_cleared_in_batches(innocent, poison, processes, max_crashes):
    prompts = [str(number) for number in range(innocent)]
    prompts[innocent // 2 : innocent // 2] = ["poison"] * poison
    engine = CrashingEngine(len(prompts))
    async with relay_before_ranks(engine.handle, groups=("blue",), processes=processes) as engine.relay:
        answers = await asyncio.gather(*(engine.relay.stream(prompt=prompt) for prompt in prompts))
    assert [answer.status for answer in answers] == [422 if prompt == "poison" else 200 for prompt in prompts]
    assert engine.crashes <= max_crashes
    assert (engine.most_at_once > 1) == (innocent > 8)


async def test_an_engine_that_was_dead_already_makes_no_suspect():
    attempts = []

    async def rank(request):
        attempts.append(request)
        if len(attempts) == 1:
            response = await count_up(request, 10)
            await response.write(b"data: %s\n\n" % create_error(message=ENGINE_DEAD).body)
            return response
        if len(attempts) == 4:
            return await count_up(request)
        # The first report comes late, and the second would block a suspect.
        await relay.publish(**remove("raised", str(len(attempts))))
        return create_error(message=ENGINE_DEAD)

    async with relay_before_ranks(rank, groups=("blue",)) as relay:
        assert (await relay.stream()).parts == WHOLE


async def test_a_refusal_has_the_id_of_its_line_in_the_log():
    async with relay_before(count_up) as relay, relay.http.post(f"{relay.url}/v1/completions", data="{") as answer:
        await relay.wait_for_log(f"request {answer.headers['X-Request-Id']} of client 127.0.0.1 refused: 400")


async def test_a_blocked_request_does_not_pass_as_a_test():
    async with relay_before(count_up) as relay:
        await relay.publish(refused=[hashlib.sha256(b'{"prompt": "a"}').hexdigest()[:32]])
        assert (await post(relay, "a", "?probe=yrnode")).status == 422


@pytest.mark.parametrize(
    ("incident", "keeps_weights", "is_whole"),
    [("blue/2", True, True), ("blue/2", False, False), ("", True, False)],
    ids=["a fault", "a fault and new weights", "a planned stop"],
)
async def test_a_stream_waits_for_the_replica_that_has_its_weights(incident, keeps_weights, is_whole):
    seen = []

    async def serve_with(*groups):
        backends = [{"url": f"{relay.upstream_url}/{group}", "group": group} for group in groups]
        await relay.publish(groups=groups, backends=backends)

    async def rank(request):
        group = get_group(request)
        seen.append(group)
        if seen == ["blue"]:
            await relay.publish(
                departures={"2": {"group": "blue", "cause": "other", "incident": incident}}, groups=[]
            )
            await serve_with("green")
            return await count_up(request, until_token=10)
        if group == "blue" and keeps_weights:
            return await count_up(request)
        if seen.count("green") == 2:
            await serve_with("blue", "green")
        stream = marks.format_mark(marks.BEGIN, group.encode()) + marks.format_mark(marks.REFUSE, b"other weights")
        return web.Response(body=stream, content_type="text/event-stream")

    async with relay_before_ranks(rank) as relay:
        await serve_with("blue")
        answer = await relay.stream()
    assert seen == (["blue", "green", "green", "blue"] if incident else ["blue", "green"])
    if is_whole:
        assert answer.parts == WHOLE
    else:
        assert answer.error["message"] == "the stream cannot continue: other weights"


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_request_survives_a_failed_load_on_every_rank(is_stream):
    """The first failure opens the circuit breaker of a rank, which then computes the prompt."""
    seen = []

    async def rank(request):
        seen.append(get_group(request))
        if seen.count(seen[-1]) > 1:
            return await count_up(request) if is_stream else web.json_response({})
        if is_stream:
            return web.Response(body=marks.DONE + b"\n\n", content_type="text/event-stream")
        return create_error(message="Internal server error")

    async with relay_before_ranks(rank, groups=tuple("abcdefgh")) as relay:
        if is_stream:
            assert (await relay.stream()).parts == WHOLE
        else:
            assert (await post(relay, "a")).status == 200
    first, second, third = seen
    assert first != second == third
