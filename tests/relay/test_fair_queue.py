"""While all ranks are full, the relay keeps requests, and the client with the fewest running gets the next place."""

import asyncio
import contextlib
import hashlib
import json
import os
import signal
from collections import Counter
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web

from tests.node.revisions.two_revisions import load
from tests.relay.test_capacity import choose, create_balancer
from tests.support.ports import allocate_ports
from tests.support.relay import create_settings, create_state, relay_before
from tests.support.waiting import until
from yrnode.config.layout import list_backends
from yrnode.config.running_cluster import combine_revisions
from yrnode.node.routing.relay_routes import build_routes
from yrnode.relay import fair_queue, shared_turns
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand, read_demand
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.shared_turns import ClientTurn, SharedTurns

TEXT = "/v1/completions"
FLOOD = "127.0.77.2"
OTHER = "127.0.77.3"
"""The nodes of the tests have other addresses."""
MAX_LOAD = 2


def describe_rank(url, group):
    return {"url": f"{url}/{group}", "group": group, "capacity": 1, "max_load": MAX_LOAD}


class HeldRanks:
    """The ranks behind a relay, and its clients. A request is named by its prompt, and runs until `end`."""

    def __init__(self):
        self.relay = None
        self.arrivals = []
        self.groups = {}
        self.requests = {}
        self.quick_groups = set()
        """These respond at once."""
        self.rejecting_groups = set()
        self._responses = {}

    async def respond(self, request):
        name = (await request.json())["prompt"]
        self.arrivals.append(name)
        self.groups[name] = request.path.split("/")[1]
        if self.groups[name] in self.rejecting_groups:
            return web.json_response({}, status=404)
        if self.groups[name] in self.quick_groups:
            return web.json_response({})
        self._responses[name] = asyncio.get_running_loop().create_future()
        return await self._responses[name]

    def describe(self, *groups):
        return [describe_rank(self.relay.upstream_url, group) for group in groups]

    def send(self, address, name, query="", **body):
        async def post():
            async with (
                aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(address, 0))) as http,
                http.post(self.relay.url + TEXT + query, json={"prompt": name, **body}) as response,
            ):
                return response.status, await response.text()

        self.requests[name] = asyncio.create_task(post())

    async def flood(self, count, kept, **body):
        for number in range(count):
            self.send(FLOOD, f"flood {number}", **body)
        await self.wait_for(arrivals=count - kept, kept=kept)

    async def wait_for(self, arrivals, kept):
        async def is_reached():
            return (await self.relay.read_counts()).queued == kept and len(self.arrivals) == arrivals

        await until(is_reached, report=lambda: self.arrivals)

    def end(self, name, response=None):
        self._responses.pop(name).set_result(web.json_response({}) if response is None else response)

    async def finish(self, name, response=None):
        """End the request, and return the one that gets its place."""
        count = len(self.arrivals)
        self.end(name, response)
        await until(lambda: len(self.arrivals) > count)
        return self.arrivals[count]

    async def finish_all(self):
        """Return how many requests have got each status."""
        self.quick_groups.update(self.relay.state["models"])
        for response in self._responses.values():
            if not response.done():
                response.set_result(web.json_response({}))
        return Counter(status for status, _ in await asyncio.gather(*self.requests.values()))


@contextlib.asynccontextmanager
async def held_ranks(models=None, **settings):
    models = models or {"blue": ["m"]}
    ranks = HeldRanks()
    async with relay_before(ranks.respond, router_url="", **settings) as ranks.relay:
        backends = ranks.describe(*models)
        await ranks.relay.publish(groups=list(models), is_complete=True, models=models, backends=backends)
        try:
            yield ranks
        finally:
            for request in ranks.requests.values():
                request.cancel()
            await asyncio.gather(*ranks.requests.values(), return_exceptions=True)


async def test_the_client_with_the_fewest_running_is_next_and_each_keeps_its_order():
    async with held_ranks() as ranks:
        await ranks.flood(2, kept=0)
        waiting = [(FLOOD, "first"), (FLOOD, "second"), (OTHER, "other 1"), (OTHER, "other 2")]
        for count, (address, name) in enumerate(waiting, start=1):
            ranks.send(address, name)
            await ranks.wait_for(arrivals=2, kept=count)
        [report] = await ranks.relay.publish()
        assert report["busiest_clients"] == {FLOOD: 4, OTHER: 2}
        assert await ranks.finish("flood 0") == "other 1"
        assert await ranks.finish("flood 1") == "first"
        assert await ranks.finish("first") == "second"
        assert await ranks.finish_all() == {200: 6}
        [report] = await ranks.relay.publish()
        assert (report["counts"]["queued"], report["busiest_clients"]) == (0, {})


async def test_a_place_reaches_the_client_in_whichever_process_it_waits():
    async with held_ranks(processes=4) as ranks:
        # With spare seats, only the order of the turns keeps the flood back.
        await ranks.relay.publish(backends=[rank | {"capacity": 8} for rank in ranks.describe("blue")])
        for number in range(40):
            ranks.send(FLOOD, f"flood {number}")
            await ranks.wait_for(arrivals=min(number + 1, MAX_LOAD), kept=max(0, number + 1 - MAX_LOAD))
        last = "flood 0"
        for number in range(8):
            ranks.send(OTHER, f"other {number}")
            await ranks.wait_for(arrivals=MAX_LOAD + 2 * number, kept=39 - number)
            assert await ranks.finish(last) == f"other {number}"
            last = await ranks.finish(f"other {number}")
        assert await ranks.finish_all() == {200: 48}


async def test_a_full_model_does_not_keep_the_requests_of_another():
    async with held_ranks({"blue": ["m"], "green": ["small"]}, processes=2) as ranks:
        await ranks.flood(2, kept=0)
        for number in range(8):
            ranks.send(OTHER, f"other {number}")
        await ranks.wait_for(arrivals=2, kept=8)
        ranks.send(FLOOD, "small", model="small")
        await ranks.wait_for(arrivals=3, kept=8)
        assert ranks.groups["small"] == "green"


async def test_a_client_that_may_use_only_some_groups_is_next_only_there():
    async with held_ranks({"blue": ["m"], "green": ["m", "adapter"]}, processes=2) as ranks:
        for number in range(12):
            ranks.send(FLOOD, f"flood {number}")
            await ranks.wait_for(arrivals=min(number + 1, 4), kept=max(0, number - 3))
        ranks.send(OTHER, "adapter", model="adapter")
        await ranks.wait_for(arrivals=4, kept=9)
        running_at = {group: name for name, group in ranks.groups.items()}
        assert await ranks.finish(running_at["blue"]) != "adapter"
        assert await ranks.finish(running_at["green"]) == "adapter"


async def test_tests_and_retries_are_not_kept():
    async with held_ranks() as ranks:
        await ranks.flood(4, kept=2)
        ranks.send("127.0.0.1", "test", "?probe=yrnode")
        await ranks.wait_for(arrivals=3, kept=2)
        failing = ranks.arrivals[0]
        assert await ranks.finish(failing, web.Response(status=503)) == failing


async def test_a_request_that_its_client_cancels_leaves_the_queue():
    async with held_ranks() as ranks:
        await ranks.flood(3, kept=1)
        ranks.send(OTHER, "cancelled")
        await ranks.wait_for(arrivals=2, kept=2)
        ranks.requests.pop("cancelled").cancel()
        await ranks.wait_for(arrivals=2, kept=1)
        for name in list(ranks.arrivals):
            ranks.requests.pop(name).cancel()
        await ranks.wait_for(arrivals=3, kept=0)
        assert await ranks.finish_all() == {200: 1}
        assert "cancelled" not in ranks.arrivals


async def test_after_max_wait_a_kept_request_goes_to_a_rank():
    async with held_ranks(max_wait=0.5) as ranks:
        await ranks.flood(6, kept=0)
        assert await ranks.finish_all() == {200: 6}


async def test_kept_requests_do_not_count_for_max_waiting():
    async with held_ranks({"blue": ["m"], "green": ["small"]}, max_waiting=1) as ranks:
        await ranks.relay.publish(backends=ranks.describe("blue"), groups=["blue"], is_complete=False)
        await ranks.flood(6, kept=4)
        ranks.send(OTHER, "in an outage", model="small")

        async def is_waiting():
            return (await ranks.relay.read_counts()).waiting == 1

        await until(is_waiting)
        await ranks.relay.publish(backends=ranks.describe("blue", "green"), groups=["blue", "green"])
        assert await ranks.finish_all() == {200: 7}


async def test_kept_requests_wait_through_an_outage_like_others():
    async with held_ranks() as ranks:
        await ranks.flood(6, kept=4)
        await ranks.relay.publish(backends=[], groups=[], is_complete=False)
        await ranks.wait_for(arrivals=2, kept=0)
        assert (await ranks.relay.read_counts()).waiting == 4
        await ranks.relay.publish(backends=ranks.describe("blue"), groups=["blue"], is_complete=True)
        assert await ranks.finish_all() == {200: 6}


async def test_only_the_drain_of_the_last_replica_gets_the_kept_requests():
    async with held_ranks({"blue": ["m"], "green": ["m"]}) as ranks:
        await ranks.flood(8, kept=4)
        await ranks.relay.publish(backends=ranks.describe("blue"), has_drain=True)
        await ranks.wait_for(arrivals=4, kept=4)
        await ranks.relay.publish(backends=[])
        await ranks.wait_for(arrivals=8, kept=0)
        assert {ranks.groups[name] for name in ranks.arrivals[4:]} == {"blue"}
        assert await ranks.finish_all() == {200: 8}


async def test_a_relay_that_stops_sends_its_kept_requests_first():
    async with held_ranks() as ranks:
        await ranks.flood(6, kept=4)
        os.kill(ranks.relay.process.pid, signal.SIGTERM)
        await until(lambda: len(ranks.arrivals) == 6)
        assert await ranks.finish_all() == {200: 6}


async def test_the_queue_ends_when_any_rank_has_no_limit():
    async with held_ranks({"blue": ["m"], "green": ["m"]}) as ranks:
        await ranks.flood(8, kept=4)
        blue, green = ranks.describe("blue", "green")
        del green["max_load"]
        await ranks.relay.publish(backends=[blue, green])
        await ranks.wait_for(arrivals=8, kept=0)


async def test_the_free_places_of_an_avoided_replica_do_not_draw_the_kept_requests():
    async with held_ranks({"blue": ["m"], "green": ["m"]}) as ranks:
        await ranks.relay.publish(backends=ranks.describe("blue"))
        await ranks.flood(40, kept=38)
        ranks.quick_groups.add("green")
        await ranks.relay.publish(backends=ranks.describe("blue", "green"), avoided=["green"])
        ranks.end(ranks.arrivals[0])
        await until(lambda: Counter(ranks.groups.values())["blue"] == 3)
        # A few requests go there anyway, to show whether it has recovered.
        assert (await ranks.relay.read_counts()).queued > 30
        await ranks.relay.publish(backends=ranks.describe("green"))
        await ranks.wait_for(arrivals=40, kept=0)


async def test_a_rank_that_joins_gets_only_its_places():
    async with held_ranks({"blue": ["m"], "green": ["m"]}) as ranks:
        await ranks.relay.publish(backends=ranks.describe("blue"))
        await ranks.flood(8, kept=6)
        await ranks.relay.publish(backends=ranks.describe("blue", "green"))
        await ranks.wait_for(arrivals=4, kept=4)


async def test_a_dead_rank_does_not_draw_all_kept_requests():
    async with held_ranks({"blue": ["m"], "green": ["m"]}) as ranks:
        await ranks.flood(60, kept=56)
        dead = describe_rank(f"http://127.0.0.1:{allocate_ports(1)}", "green")
        await ranks.relay.publish(backends=[*ranks.describe("blue"), dead])
        await until(lambda: len(ranks.arrivals) > 4)
        assert (await ranks.relay.read_counts()).queued > 28


async def test_a_rank_that_rejects_everything_does_not_draw_all_kept_requests():
    async with held_ranks({"blue": ["m"], "green": ["m"]}) as ranks:
        await ranks.flood(60, kept=56)
        ranks.rejecting_groups.add("green")
        for name in [name for name, group in ranks.groups.items() if group == "green"]:
            ranks.end(name)
        # Each of its two places has gone to a request that is compared now.
        await ranks.wait_for(arrivals=8, kept=54)
        ranks.rejecting_groups.clear()
        assert await ranks.finish_all() == {200: 60}


async def test_a_request_that_needs_no_engine_is_not_kept():
    async with held_ranks() as ranks:
        await ranks.flood(3, kept=1)
        ranks.quick_groups.add("blue")
        async with ranks.relay.http.post(f"{ranks.relay.url}/v1/messages/count_tokens", json={"prompt": ""}) as count:
            assert count.status == 200
        await ranks.wait_for(arrivals=3, kept=1)


async def test_a_kept_stream_gets_comments_and_then_the_error_of_its_rank():
    async with held_ranks(hold_headers=0.01) as ranks:
        await ranks.flood(2, kept=0)
        async with ranks.relay.http.post(ranks.relay.url + TEXT, json={"prompt": "bad", "stream": True}) as response:
            assert await response.content.readline() == b": waiting\n"
            assert await ranks.finish("flood 0") == "bad"
            ranks.end("bad", web.json_response({"error": {"message": "too long"}}, status=400))
            events = [line for line in (await response.text()).splitlines() if line.startswith("data: {")]
    assert [json.loads(event[5:])["error"]["message"] for event in events] == ["too long"]


async def test_a_request_that_is_blocked_while_it_is_kept_reaches_no_rank():
    async with held_ranks() as ranks:
        await ranks.flood(2, kept=0)
        ranks.send(OTHER, "poison")
        await ranks.wait_for(arrivals=2, kept=1)
        await ranks.relay.publish(refused=[hashlib.sha256(b'{"prompt": "poison"}').hexdigest()[:32]])
        assert await ranks.finish_all() == {200: 2, 422: 1}


async def test_a_rank_that_stands_still_gets_a_few_more_requests(monkeypatch):
    monkeypatch.setattr(fair_queue, "STANDSTILL_S", 0.1)
    settings = create_settings("", "")
    balancer = Balancer(settings)
    balancer.update(create_state() | {"backends": [describe_rank("http://rank", "blue")], "models": {"blue": ["m"]}})
    queue = FairQueue(settings, balancer)
    trace = SimpleNamespace(record=SimpleNamespace(client=FLOOD), is_routine=False)
    client = SimpleNamespace(demand=Demand("POST", TEXT), access=Access(), trace=trace)

    async def get_stuck():
        async with queue.admit(client):
            with balancer.assign(client.demand, client.access) as target, queue.watch_attempt(target):
                await asyncio.Event().wait()

    requests = [asyncio.create_task(get_stuck()) for _ in range(MAX_LOAD + fair_queue.STANDSTILL_PLACES + 3)]
    await until(lambda: queue.length == 3)
    await asyncio.sleep(3 * fair_queue.PERIOD_S)
    assert queue.length == 3
    for request in requests:
        request.cancel()
    await asyncio.wait(requests)
    assert queue.length == 0
    assert not any(balancer.loads.read(balancer.table.ranks).values())


@pytest.mark.parametrize(("found_ranks_full", "stays"), [(False, False), (True, True)])
def test_a_kept_conversation_waits_longer_for_the_rank_with_its_prompt(found_ranks_full, stays):
    balancer = create_balancer(capacity=8, max_load=10)
    home = choose(balancer)
    for rank in balancer.table.ranks:
        balancer.loads.add(rank, 12 if rank == home else 9)
    demand = Demand("POST", TEXT, "m", b"one", size=200_000, found_ranks_full=found_ranks_full)
    assert (balancer.choose(demand, Access()) == home) == stays


def test_a_process_is_woken_while_its_turn_lasts(monkeypatch):
    turns = SharedTurns(2)
    waiting = turns.wake_socket
    turns.publish({"blue": ClientTurn(0, 2, 7)})
    turns.select_row(1)
    turns.wake_others()
    assert waiting.recv(8) == b"\0"
    assert turns.read_others() == [{hash("blue"): ClientTurn(0, 2, 7)}]
    monkeypatch.setattr(shared_turns, "TURN_LIFE_NS", 0)
    assert turns.read_others() == []


@pytest.mark.parametrize(("change", "expected"), [(-1, 2), (0, 3), (1, 3)])
def test_a_published_turn_advances_with_its_client_and_never_falls_back(change, expected):
    turns = SharedTurns(2)
    turns.add_running(7, 3)
    turns.publish({"blue": ClientTurn(3, 100, 7)})
    turns.select_row(1)
    turns.add_running(7, change)
    assert turns.read_others() == [{hash("blue"): ClientTurn(expected, 100, 7)}]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"prompt": [1, 2, 3]}, 1),
        ({"messages": [{}, {}, {}], "n": 8}, 4),
        ({"prompt": ["a", "b", "c"], "n": 2}, 3),
        ({"input": ["a"] * 5}, 3),
        ({"input": [{}] * 5}, 1),
        ({"n": 10**30}, 2048),
        ({"n": -4}, 1),
        ({"n": "many"}, 1),
    ],
)
def test_a_request_counts_with_half_of_its_sequences(fields, expected):
    assert read_demand("POST", TEXT, fields, b"").load == expected


KNOWN = {"router.kind": "relay", "groups.blue.args.max-num-seqs": 8, "groups.blue.ranks": {"a": 1, "b": 1}}
STAGES = {"router.groups": None, "router.prefill": "green", "router.decode": "blue"}
OFF = {"router.relay.fair_queue": False}


def list_max_loads(cluster):
    routes = build_routes(cluster, list_backends(cluster))
    backends = routes.get("stage_backends", routes["backends"])
    return [backend.get("max_load") for backend in backends if backend["group"] == "blue"]


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, [10, 10]),
        ({"groups.blue.args.max-num-seqs": 1}, [2, 2]),
        ({"groups.blue.args.max-num-active-seqs": 4}, [5, 5]),
        ({"groups.blue.mode": "headless"}, [20]),
        ({"groups.blue.args.max-num-seqs": None}, [None, None]),
        ({"groups.blue.nodes.b.args.scheduling_policy": "priority"}, [10, None]),
        ({"groups.blue.args.config": "/vllm.yaml"}, [None, None]),
        ({"groups.blue.args.config": "/vllm.yaml", "groups.blue.args.scheduling-policy": "fcfs"}, [10, 10]),
        (STAGES, [16, 16]),
        ({**STAGES, "groups.green.args.scheduling-policy": "priority"}, [None, None]),
        ({"router.kind": "vllm-router", "router.relay": True}, [None, None]),
        (OFF, [None, None]),
    ],
)
def test_where_the_queue_applies(edits, expected):
    assert list_max_loads(load(1, KNOWN, edits).cluster) == expected


def test_the_queue_is_turned_off_without_a_rollout():
    old = dict.fromkeys(("router", "blue"), load(1, KNOWN).cluster)
    assert list_max_loads(combine_revisions(load(2, KNOWN, OFF).cluster, old)) == [None, None]
