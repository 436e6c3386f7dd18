"""The relay finds a stored response at whichever rank has it."""

import pytest
from aiohttp import web

from tests.relay.test_retries import create_error, get_group, relay_before_ranks
from tests.support.ports import allocate_ports
from tests.support.streams import RESPONSES

GROUPS = ("blue", "green", "red")
REQUESTS = {
    "by ID": ("GET", "/{}", None),
    "by ID, streamed": ("GET", "/{}?stream=true", None),
    "cancel": ("POST", "/{}/cancel", None),
    "next turn": ("POST", "", {}),
    "next turn, streamed": ("POST", "", {"stream": True}),
    "next turn, in the background": ("POST", "", {"background": True}),
}


class Ranks:
    """Each has stored one response, whose ID is the name of its group."""

    def __init__(self):
        self.asked = []
        self.busy_answers = 0

    async def answer(self, request):
        group = get_group(request)
        self.asked.append(group)
        body = await request.json() if request.body_exists else {}
        wanted = body["previous_response_id"] if body else request.path.split("/")[4]
        if wanted != group:
            return create_error(404, f"Response with id '{wanted}' not found.")
        if self.busy_answers:
            self.busy_answers -= 1
            return create_error(429)
        if body.get("stream"):
            events = f"event: response.output_text.delta\ndata: {group}\n\nevent: response.completed\ndata: {{}}\n\n"
            return web.Response(text=events, content_type="text/event-stream")
        return web.json_response({"id": group})


async def request_response(relay, kind, response_id):
    method, end, fields = REQUESTS[kind]
    body = None if fields is None else {"input": "more", "previous_response_id": response_id, **fields}
    async with relay.http.request(method, relay.url + RESPONSES + end.format(response_id), json=body) as response:
        return response.status, await response.text()


@pytest.mark.parametrize("router_kind", ["relay", "vllm-router"])
async def test_each_rank_is_asked_at_most_once(router_kind):
    ranks = Ranks()
    router = {} if router_kind == "relay" else {"router_url": f"http://127.0.0.1:{allocate_ports(1)}"}
    async with relay_before_ranks(ranks.answer, GROUPS, **router) as relay:
        await relay.publish(router_kind=router_kind)
        for kind in REQUESTS:
            for group in GROUPS:
                ranks.asked.clear()
                status, text = await request_response(relay, kind, group)
                assert (status, group in text) == (200, True), kind
                assert len(ranks.asked) == len(set(ranks.asked)), kind
            ranks.asked.clear()
            status, text = await request_response(relay, kind, "lost")
            assert (status, "'lost' not found" in text, sorted(ranks.asked)) == (404, True, list(GROUPS)), kind
        counts = await relay.read_counts()
        assert (counts.delayed, counts.lost, counts.refused) == (0, 0, 0)


async def test_the_id_in_a_path_may_be_that_of_any_model():
    async with relay_before_ranks(Ranks().answer, GROUPS) as relay:
        await relay.publish(models={group: [group] for group in GROUPS})
        for kind in ("by ID", "cancel"):
            assert [(await request_response(relay, kind, group))[0] for group in GROUPS] == [200] * 3


async def test_the_next_turn_waits_for_its_busy_rank():
    ranks = Ranks()
    ranks.busy_answers = 3
    async with relay_before_ranks(ranks.answer, GROUPS) as relay:
        assert await request_response(relay, "next turn", "green") == (200, '{"id": "green"}')


async def test_a_response_is_not_reported_missing_while_a_rank_is_unreachable():
    async with relay_before_ranks(Ranks().answer, GROUPS) as relay:
        *others, red = relay.state["backends"]
        await relay.publish(backends=[*others, {**red, "url": f"http://127.0.0.1:{allocate_ports(1)}"}])
        assert [(await request_response(relay, "by ID", group))[0] for group in GROUPS] == [200, 200, 503]


async def test_any_other_404_is_passed_on_after_one_comparison():
    ranks = Ranks()
    async with relay_before_ranks(ranks.answer, GROUPS) as relay:
        assert (await request_response(relay, "next turn", None))[0] == 404
    assert len(ranks.asked) == 2
