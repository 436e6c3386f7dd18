"""An operator sees and cancels the requests that have not ended, and the busiest client leaves a seat to others."""

import asyncio
import contextlib
import copy
import json
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.relay.test_fair_queue import FLOOD, OTHER, TEXT, describe_rank, held_ranks
from tests.support.relay import create_settings, create_state
from tests.support.waiting import until
from yrnode.features.requests.open_requests import find_open_requests
from yrnode.model.errors import CommandFailed
from yrnode.relay import seat_shares
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.rank_choice import Target
from yrnode.relay.seat_shares import SeatShares
from yrnode.relay.shared_turns import SharedTurns
from yrnode.relay.waiting_line import QueuedRequest

SEATS = 4


@contextlib.asynccontextmanager
async def one_rank(run_dir, **settings):
    """A rank with four seats and one further place. `run_dir` is that of the node."""
    async with held_ranks(**settings) as ranks:
        (run_dir / "router").symlink_to(ranks.relay.settings.run_dir)
        [backend] = ranks.describe("blue")
        await ranks.relay.publish(backends=[backend | {"capacity": SEATS, "max_load": SEATS + 1}])
        yield ranks


async def find(run_dir, address=None, cancel=False):
    def matches(request):
        return address in (None, request.address)

    return await asyncio.to_thread(find_open_requests, run_dir, matches, cancel=cancel)


@pytest.mark.parametrize("processes", [1, 3])
async def test_cancelling_a_client_frees_its_seats_and_its_places_in_the_queue(tmp_path, processes):
    async with one_rank(tmp_path, processes=processes) as ranks:
        for count in range(1, SEATS + 4):
            ranks.send(FLOOD, f"flood {count - 1}")
            await ranks.wait_for(arrivals=min(count, SEATS + 1), kept=max(0, count - SEATS - 1))
        ranks.send(OTHER, "other")
        await ranks.wait_for(arrivals=SEATS + 1, kept=3)
        found = await find(tmp_path)
        assert sorted((each.address, each.stage, each.outcome) for each in found) == [
            *[(FLOOD, "queued", "open")] * 2,
            *[(FLOOD, "sent", "open")] * (SEATS + 1),
            (OTHER, "queued", "open"),
        ]
        assert all(0 < each.wait_s <= each.duration_s for each in found)

        assert len(await find(tmp_path, FLOOD, cancel=True)) == SEATS + 3
        for number in range(SEATS + 3):
            status, text = await ranks.requests.pop(f"flood {number}")
            assert (status, json.loads(text)["error"]["code"]) == (422, "request_cancelled")
        await until(lambda: "other" in ranks.arrivals)
        assert [each.address for each in await find(tmp_path)] == [OTHER]
        assert await ranks.finish_all() == {200: 1}
        records = await ranks.relay.wait_for_records(SEATS + 4)
        ends = {(each.address, each.outcome, each.code, each.is_error) for each in records}
        assert ends == {(FLOOD, "cancelled", "request_cancelled", False), (OTHER, "completed", "", False)}
        assert await find(tmp_path, cancel=True) == []


async def test_a_waiting_request_knows_who_has_filled_the_ranks(tmp_path):
    async with one_rank(tmp_path) as ranks:
        await ranks.flood(SEATS + 1, kept=0)
        ranks.send(OTHER, "other")
        await ranks.wait_for(arrivals=SEATS + 1, kept=1)
        [request] = await find(tmp_path, OTHER)
        assert request.wait_cause == f"the ranks had 5 requests for 4 seats, 5 of client {FLOOD}"
        [report] = await ranks.relay.publish()
        [wait] = report["longest_waits"]
        assert (wait["groups"], wait["holder"], wait["waited_s"] > 0) == (["blue"], FLOOD, True)


@pytest.mark.parametrize("processes", [1, 3])
async def test_the_busiest_client_gets_no_last_seat_once_there_is_another(tmp_path, processes):
    async with one_rank(tmp_path, processes=processes) as ranks:
        ranks.send(OTHER, "earlier")
        await ranks.wait_for(arrivals=1, kept=0)
        ranks.end("earlier")
        await ranks.requests["earlier"]
        for number in range(SEATS + 1):
            ranks.send(FLOOD, f"flood {number}")
            await ranks.wait_for(arrivals=min(number + 2, SEATS), kept=max(0, number + 2 - SEATS))
        ranks.send(OTHER, "other")
        await ranks.wait_for(arrivals=SEATS + 1, kept=2)
        ranks.end("other")
        await ranks.requests["other"]
        assert (await ranks.finish("flood 0")).startswith("flood")
        await ranks.wait_for(arrivals=SEATS + 2, kept=1)
        assert await ranks.finish_all() == {200: SEATS + 3}


async def test_max_wait_does_not_give_the_last_seat_away(tmp_path):
    async def has_waited_long():
        [report] = await ranks.relay.publish()
        return any(wait["waited_s"] > 1 for wait in report["longest_waits"])

    async with one_rank(tmp_path, max_wait=0.2) as ranks:
        ranks.send(OTHER, "earlier")
        await ranks.wait_for(arrivals=1, kept=0)
        ranks.end("earlier")
        await ranks.requests["earlier"]
        for number in range(SEATS):
            ranks.send(FLOOD, f"flood {number}")
        await until(has_waited_long)
        assert len(ranks.arrivals) == SEATS


def test_a_light_client_gets_the_last_seat_although_its_process_does_not_know_the_busiest():
    shared = SharedTurns(2)
    shares = SeatShares(shared)
    heavy, light = (QueuedRequest(("g",), client, 1) for client in "ab")
    other_process = copy.copy(shares)
    other_process._own_loads = {}
    for process, request, load in ((other_process, heavy, 6), (shares, light, 1)):
        process.record_arrival(request)
        process.add_running(request, load)
    loads = {Target("http://rank", "g", capacity=8): 7}
    assert (other_process.is_seat_reserved(heavy, loads), shares.is_seat_reserved(light, loads)) == (True, False)
    full = {Target("http://rank", "g", capacity=7): 7}
    assert shares.find_congested_ranks(light, full) == set(full)
    assert not other_process.find_congested_ranks(heavy, full)


async def test_other_clients_keep_out_of_a_full_rank_that_stands_still(monkeypatch):
    async def run(address, name):
        trace = SimpleNamespace(record=SimpleNamespace(client=address), is_routine=False)
        # The conversation is too long to move for a shorter wait.
        demand = Demand("POST", TEXT, conversation=b"c", size=10**6, is_later_turn=True)
        client = SimpleNamespace(demand=demand, access=Access(), trace=trace)
        async with queue.admit(client):
            with balancer.assign(client.demand, client.access) as target, queue.watch_attempt(target):
                targets[name] = target.group
                await asyncio.Event().wait()

    async def start(address, name):
        tasks[name] = asyncio.create_task(run(address, name))
        await until(lambda: name in targets)
        return targets[name]

    settings, targets, tasks = create_settings("", ""), {}, {}
    balancer = Balancer(settings)
    backends = [describe_rank("http://rank", group) | {"capacity": 4, "max_load": 9} for group in "ab"]
    balancer.update(create_state() | {"backends": backends, "models": {"a": ["m"], "b": ["m"]}})
    queue = FairQueue(settings, balancer)
    [full] = {await start(FLOOD, number) for number in range(4)}
    monkeypatch.setattr(seat_shares, "CONGESTED_AFTER_S", math.inf)
    assert await start(OTHER, "beside a rank that moves") == full
    monkeypatch.setattr(seat_shares, "CONGESTED_AFTER_S", 0)
    assert await start(FLOOD, "its own") == full
    assert await start(OTHER, "beside a rank that stands still") != full
    for task in tasks.values():
        task.cancel()
    await asyncio.wait(tasks.values())


@pytest.mark.parametrize(
    ("running_loads", "is_reserved"),
    [
        ({"a": 6}, False),
        ({"a": 7}, True),
        ({"a": 3, "b": 2, "c": 2}, True),
        ({"a": 3, "b": 3, "c": 1}, False),
        ({"a": 3, "b": 4}, False),
        ({"b": 7}, False),
    ],
)
def test_for_whom_the_last_of_eight_seats_is_kept(running_loads, is_reserved, monkeypatch):
    shares = SeatShares(SharedTurns(1))
    loads = {Target("http://rank", "g", capacity=8): sum(running_loads.values())}
    for client, load in running_loads.items():
        shares.add_running(QueuedRequest(("g",), client, 1), load)
    request = QueuedRequest(("g",), "a", 1)
    shares.record_arrival(request)
    shares.record_arrival(QueuedRequest(("another model",), "b", 1))
    assert not shares.is_seat_reserved(request, loads)
    for client in "baa":
        shares.record_arrival(QueuedRequest(("g",), client, 1))
    assert shares.is_seat_reserved(request, loads) == is_reserved
    monkeypatch.setattr(seat_shares, "OTHER_CLIENT_S", 0)
    assert not shares.is_seat_reserved(request, loads)


async def test_a_relay_without_a_valid_response_is_named_and_an_ended_one_has_no_requests(tmp_path_factory):
    async def close(reader, writer):
        await reader.readline()
        writer.close()

    run_dir = Path(tmp_path_factory.mktemp("r"))
    assert await find(run_dir) == []
    (run_dir / "relay").mkdir()
    async with await asyncio.start_unix_server(close, run_dir / "relay" / "0.sock"):
        with pytest.raises(CommandFailed, match="is invalid"):
            await find(run_dir)
    assert await find(run_dir) == []


@pytest.mark.parametrize(("at_ranks", "is_reserved"), [((6, 2), False), ((6, 3), True), ((4, 2), False)])
def test_a_request_in_the_queue_of_a_rank_holds_no_seat(at_ranks, is_reserved):
    shares = SeatShares(SharedTurns(1))
    loads = {Target(f"http://rank{n}", "g", capacity=4): load for n, load in enumerate(at_ranks)}
    request = QueuedRequest(("g",), "a", 1)
    shares.add_running(request, sum(at_ranks))
    shares.record_arrival(QueuedRequest(("g",), "b", 1))
    assert shares.is_seat_reserved(request, loads) == is_reserved
