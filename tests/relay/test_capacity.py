"""A request does not wait at a full rank beside a free one, unless its prompt is worth the wait."""

import asyncio
from collections import Counter
from contextlib import ExitStack

import pytest
from aiohttp import web

from tests.node.revisions.two_revisions import load
from tests.support.relay import create_settings, create_state, relay_before
from tests.support.waiting import until
from yrnode.config.layout import list_backends
from yrnode.config.running_cluster import combine_revisions
from yrnode.node.routing.relay_routes import build_routes
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand
from yrnode.relay.rank_choice import CachedPrompt, Target, choose_least_loaded, choose_rank
from yrnode.relay.shared_loads import ROW_ENTRIES, SharedLoads

CHAT = "/v1/chat/completions"
SHORT = 10_000
LONG = 600_000
FLAG = "groups.blue.args.max-num-seqs"


def describe_ranks(url="http://ranks", **properties):
    backends = [{"url": f"{url}/{name}", "group": name, **properties} for name in "abcd"]
    return {"backends": backends, "models": {name: ["m"] for name in "abcd"}}


def create_balancer(**properties):
    balancer = Balancer(create_settings("", ""))
    balancer.update(create_state() | describe_ranks(**properties))
    return balancer


def choose(balancer, size=SHORT, path=CHAT, model="m", is_later_turn=False):
    demand = Demand("POST", path, model, b"one", size=size, is_later_turn=is_later_turn)
    with balancer.assign(demand, Access()) as target:
        balancer.record_prompt(demand, target)
        return target


@pytest.mark.parametrize(
    ("capacity", "own_load", "other_load", "size", "has_cache", "stays"),
    [
        pytest.param(2, 1, 0, SHORT, False, True, id="not full"),
        pytest.param(2, 2, 1, SHORT, False, False, id="full"),
        pytest.param(2, 2, 2, SHORT, False, True, id="both are full"),
        pytest.param(2, 3, 2, SHORT, False, False, id="a shorter queue"),
        pytest.param(2, 2, 1, 300_000, False, False, id="a long wait"),
        pytest.param(8, 8, 7, 300_000, False, True, id="a short wait"),
        pytest.param(8, 10, 7, 300_000, False, False, id="a long queue"),
        pytest.param(8, 8, 7, LONG, True, False, id="the external cache"),
        pytest.param(2, 4, 0, 20_000_000, False, False, id="images"),
        pytest.param(256, 5, 0, SHORT, False, False, id="far ahead"),
        pytest.param(128, 5, 0, 190_000, False, True, id="far ahead with a long prompt"),
    ],
)
def test_when_a_conversation_leaves_its_prompt(capacity, own_load, other_load, size, has_cache, stays):
    own, other = (Target(name, name, capacity=capacity, has_external_cache=has_cache) for name in "ab")
    loads = {own: own_load, other: other_load}
    chosen = {choose_rank(bytes([n]), [own, other], loads, cached=CachedPrompt(own, size)) for n in range(20)}
    assert chosen == {own if stays else other}


@pytest.mark.parametrize("rule", [choose_rank, choose_least_loaded])
@pytest.mark.parametrize("capacities", [(1, 1), (2, 2, 2, 2), (8, 64), (2, 8, 256)])
def test_no_request_queues_before_all_ranks_are_full(rule, capacities):
    ranks = [Target(str(number), capacity=capacity) for number, capacity in enumerate(capacities)]
    loads = Counter()
    for _ in range(sum(capacities)):
        loads[rule(b"one", ranks, loads)] += 1
    assert tuple(loads[rank] for rank in ranks) == capacities


@pytest.mark.parametrize(("size", "requests"), [(SHORT, 24), (LONG, 112)])
@pytest.mark.parametrize("properties", [{}, {"capacity": 256}], ids=["no capacity", "a large capacity"])
def test_one_beginning_spreads_over_idle_ranks(properties, size, requests):
    balancer = create_balancer(**properties)
    with ExitStack() as attempts:
        for _ in range(requests):
            attempts.enter_context(balancer.count_load(choose(balancer, size)))
        assert all(balancer.loads.read(balancer.table.ranks).values())


def test_a_new_conversation_has_no_prompt_to_wait_for():
    home = choose(create_balancer())
    balancer = create_balancer(capacity=2)
    assert choose(balancer, path="/v1/messages/count_tokens") == home
    with balancer.count_load(home, 2):
        assert choose(balancer, LONG) != home


def test_a_new_conversation_avoids_a_rank_that_is_half_full():
    ranks = [Target(name, capacity=8) for name in "ab"]
    for load_of_first, expected in ((3, ranks), (4, ranks[1:])):
        loads = {ranks[0]: load_of_first, ranks[1]: 2}
        assert {choose_rank(bytes([n]), ranks, loads) for n in range(20)} == set(expected)


def test_the_choice_is_repeated_if_another_process_has_filled_the_rank(monkeypatch):
    home = choose(create_balancer())
    balancer = create_balancer(capacity=2)

    def choose_and_fill(*arguments):
        monkeypatch.undo()
        target = balancer.choose(*arguments)
        balancer.loads.add(target, 2)
        return target

    monkeypatch.setattr(balancer, "choose", choose_and_fill)
    assert choose(balancer, LONG) != home
    assert +Counter(balancer.loads.read(balancer.table.ranks)) == {home: 2}


def test_a_conversation_from_another_relay_is_expected_at_the_rank_of_its_hash():
    home = choose(create_balancer())
    balancer = create_balancer(capacity=8)
    with balancer.count_load(home, 8):
        assert choose(balancer, LONG, is_later_turn=True) == home


def test_a_failed_attempt_does_not_move_a_conversation():
    balancer = create_balancer(capacity=2)
    home = choose(balancer)
    with balancer.count_load(home, 2), balancer.assign(Demand("POST", CHAT, "m", b"one"), Access()) as failing:
        assert failing != home
    assert choose(balancer) == home


@pytest.mark.parametrize(("method", "path"), [("GET", "/version"), ("POST", "/v1/messages/count_tokens")])
def test_a_request_without_the_engine_is_not_a_load(method, path):
    balancer = create_balancer()
    with balancer.assign(Demand(method, path), Access()) as target:
        assert balancer.loads.read([target]) == {target: 0}


def test_another_model_does_not_make_a_conversation_lose_its_rank():
    balancer = create_balancer(capacity=2)
    balancer.update(create_state() | {"models": {"a": ["m"], "b": ["m"], "c": ["small"]}})
    with balancer.count_load(choose(balancer), 2):
        moved = choose(balancer)
    choose(balancer, model="small")
    assert choose(balancer) == moved


def test_a_rank_keeps_its_load_when_its_capacity_changes():
    balancer = create_balancer()
    home = choose(balancer)
    with balancer.count_load(home, 2):
        balancer.update(create_state() | describe_ranks(capacity=2, has_external_cache=True))
        assert home in balancer.table.ranks
        assert choose(balancer) != home


def test_ranks_that_have_left_take_no_room():
    loads = SharedLoads(1)
    *earlier, later = ranks = [Target(str(number)) for number in range(ROW_ENTRIES + 1)]
    assert all(loads.add(rank, 1) for rank in earlier)
    assert not loads.add(later, 1)
    for rank in earlier[1:]:
        loads.add(rank, -1)
    assert loads.add(later, 3)
    assert +Counter(loads.read(ranks)) == {earlier[0]: 1, later: 3}


async def test_the_processes_of_a_relay_count_together():
    arrivals = []
    may_answer = asyncio.Event()

    async def answer(request):
        arrivals.append(request.path)
        await may_answer.wait()
        return web.json_response({})

    async def send():
        body = {"messages": [{"role": "user", "content": "one beginning"}]}
        async with relay.http.post(relay.url + CHAT, json=body) as response:
            assert response.status == 200

    async with relay_before(answer, router_url="", processes=4) as relay:
        await relay.publish(**describe_ranks(relay.upstream_url, capacity=2))
        requests = []
        for _ in range(8):
            requests.append(asyncio.create_task(send()))
            await until(lambda: len(arrivals) == len(requests))
        may_answer.set()
        await asyncio.gather(*requests)
        assert list(Counter(arrivals).values()) == [2, 2, 2, 2]

        ranks = describe_ranks(relay.upstream_url)["backends"]
        other = next(rank for rank in ranks if not arrivals[0].startswith(f"/{rank['group']}/"))
        await relay.publish(backends=[other])
        await send()
        await relay.publish(backends=ranks)
        await asyncio.gather(*(send() for _ in range(4)))
        assert set(arrivals[8:]) == {f"/{other['group']}{CHAT}"}


def list_property(cluster, key):
    backends = build_routes(cluster, list_backends(cluster))["backends"]
    return [backend[key] for backend in backends if backend["group"] == "blue"]


@pytest.mark.parametrize(
    ("edits", "capacities"),
    [
        ({}, [8, 8, 8, 8]),
        ({FLAG: None}, [128] * 4),
        ({FLAG: 0}, [128] * 4),
        ({FLAG: "many"}, [128] * 4),
        ({"groups.blue.nodes.b.args.max_num_seqs": "2"}, [8, 8, 2, 2]),
        ({"groups.blue.mode": "hybrid"}, [16, 16]),
        ({"groups.blue.mode": "headless", "groups.blue.nodes.b.args.max-num-seqs": 2}, [20]),
    ],
)
def test_the_daemon_sends_the_capacity_of_all_engines_behind_a_url(edits, capacities):
    cluster = load(1, {FLAG: 8, "groups.blue.ranks": {"a": 2, "b": 2}}, edits).cluster
    assert list_property(cluster, "capacity") == capacities


def test_a_group_keeps_its_properties_until_its_rollout():
    old = load(1, {FLAG: 2, "groups.blue.kv_connector": None}).cluster
    new = load(2, {FLAG: 8}).cluster
    for running, capacity, has_cache in ((old, 2, False), (new, 8, True)):
        cluster = combine_revisions(new, {"blue": running})
        assert list_property(cluster, "capacity") == [capacity] * 2
        assert list_property(cluster, "has_external_cache") == [has_cache] * 2
