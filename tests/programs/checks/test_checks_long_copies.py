"""Which copies of a rank's workers count as progress. The workers and the checks share one clock here."""

import json
from types import SimpleNamespace

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web

from tests.programs.checks.conftest import RANK, Clock, create_context
from yrnode.injected.cache_plugin import copy_progress
from yrnode.injected.cache_plugin.copy_progress import PROGRESS_PREFIX, CopyProgress, ProgressSlot
from yrnode.injected.cache_plugin.shared_state import map_slots
from yrnode.injected.middleware.stalls import LIMITS_FILE, Obstacle, StalledRequest
from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.health_checks import create_check
from yrnode.programs.vllm.checks import long_copies
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.stalled_requests import StallHistory, compute_request_limits

pytestmark = pytest.mark.virtual_time

PERIOD_S = 2
PAGE = 'vllm:num_requests_running{{engine="{0}"}} 1\nvllm:num_requests_waiting{{engine="{0}"}} 0\n'


class CopyingRank:
    """Each engine has a request and two workers. Its metrics never move."""

    def __init__(self, directory, clock, create_progress_check):
        self.directory = directory
        self.clock = clock
        self._create_check = create_progress_check

    def start(self, ranks=(), *, is_in_lockstep=False):
        """Return the workers of the first engine."""
        self.check = self._create_check(ranks)
        slots = map_slots(self.directory / f"{PROGRESS_PREFIX}{ranks[0] if ranks else 5}", ProgressSlot, 2)
        for slot in slots:
            slot.is_in_lockstep = is_in_lockstep
        self.slots = slots
        return list(map(CopyProgress, slots))

    def copy(self, worker, operation, *, missing=()):
        """Return a function that copies one batch in each period."""

        def copy_batch(_part):
            self.clock.now += PERIOD_S
            return list(missing)

        watched = worker.watch(operation, copy_batch)
        return lambda: watched(slice(0, 1))

    def idle(self):
        self.clock.now += PERIOD_S

    async def probe(self, period, count=15):
        """Return the longest stall that the check has reported. `period` lets the time between two probes pass."""
        results = [await self.check.probe(RANK)]
        for _ in range(count):
            period()
            results.append(await self.check.probe(RANK))
        self.last = results[-1]
        return max(result.measurements.get("stalled_s", 0) for result in results)


def begin_wait(worker, operation):
    """`wait_for` would block the test, so this only enters its state."""
    state = worker.wait_for(operation, lambda: dict(worker._waiting_since))
    worker._waiting_since.update(state)


@pytest_asyncio.fixture
async def rank(serve, tmp_path, monkeypatch):
    clock = Clock()
    for module in (copy_progress, long_copies):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=clock.get_time))

    async def get_metrics(_):
        return web.Response(text=PAGE.format(0) + PAGE.format(1))

    url = await serve(web.get("/metrics", get_metrics))
    async with aiohttp.ClientSession() as http:

        def create_progress_check(ranks):
            params = {"url": url, "group": "serve", "load": False, "stall_timeout_s": 180.0, "ranks": ranks}
            params |= {"copies_dir": str(tmp_path), "run_dir": str(tmp_path), "abort_timeout_s": 480}
            spec = CheckSpec("progress", period_s=PERIOD_S, timeout_s=600.0, params=params)
            return create_check("rank", spec, create_context(http, clock=clock))

        yield CopyingRank(tmp_path, clock, create_progress_check)


@pytest.mark.parametrize("operation", ["load", "save"])
async def test_a_copy_that_blocks_the_step_is_progress_until_it_stands_still(rank, operation):
    worker, _ = rank.start()
    begin_wait(worker, operation)
    assert await rank.probe(rank.copy(worker, operation)) == 0
    assert rank.last.status is CheckStatus.OK
    assert await rank.probe(rank.idle) == 30


async def test_batches_with_missing_blocks_are_no_progress(rank):
    worker, _ = rank.start()
    begin_wait(worker, "load")
    assert await rank.probe(rank.copy(worker, "load", missing=["key"])) == 30


async def test_a_worker_that_advances_does_not_hide_one_that_stands_still(rank):
    worker, _ = rank.start()
    begin_wait(worker, "load")
    rank.slots[1].load_began_at = rank.clock.now
    assert await rank.probe(rank.copy(worker, "load")) >= 30 - PERIOD_S


async def test_a_load_in_the_background_is_progress_only_while_the_engine_takes_steps(rank):
    worker, _ = rank.start()
    load = rank.copy(worker, "load")
    assert await rank.probe(lambda: (load(), worker.begin_step())) == 0
    assert rank.last.status is CheckStatus.OK
    assert await rank.probe(load) == 30


async def test_a_load_in_the_background_does_not_hide_a_step_that_waits_for_a_save(rank):
    worker, _ = rank.start()
    begin_wait(worker, "save")
    assert await rank.probe(rank.copy(worker, "load")) == 30


async def test_short_copies_such_as_those_of_tests_are_no_progress(rank):
    worker, _ = rank.start()

    def take_step():
        for operation in ("load", "save"):
            worker.wait_for(operation, worker.watch(operation, lambda _: []), slice(0, 1))
        worker.begin_step()
        rank.idle()

    assert await rank.probe(take_step) == 30


@pytest.mark.parametrize(("is_in_lockstep", "stalled_s"), [(False, 30), (True, 0)])
async def test_the_copy_of_one_engine_excuses_another_only_if_that_waits_for_it(rank, is_in_lockstep, stalled_s):
    worker, _ = rank.start((0, 1), is_in_lockstep=is_in_lockstep)
    begin_wait(worker, "load")
    assert await rank.probe(rank.copy(worker, "load")) == stalled_s
    assert rank.check.list_engines(RANK)[0].get_stalled_s(rank.clock.now) == 0
    assert ("holds_up_group" in rank.last.measurements) is is_in_lockstep
    await rank.probe(rank.idle, count=5)
    assert "holds_up_group" not in rank.last.measurements


async def test_a_rank_may_wait_for_a_copy_on_another_node_but_does_not_report_that_as_its_own(rank):
    rank.start(is_in_lockstep=True)
    rank.check.shared.is_held_up_by_other_node = lambda group: group == "serve"
    assert await rank.probe(rank.idle) == 0
    assert "holds_up_group" not in rank.last.measurements
    rank.check.shared.is_held_up_by_other_node = lambda _: False
    assert await rank.probe(rank.idle) == 30


async def test_a_copy_on_another_node_does_not_excuse_an_older_stall(rank):
    rank.start(is_in_lockstep=True)
    assert await rank.probe(rank.idle) == 30
    rank.check.shared.is_held_up_by_other_node = lambda _: True
    assert await rank.probe(rank.idle) == 60


def test_the_copies_of_others_do_not_hide_stuck_requests():
    engine = EngineActivity()
    for now in range(0, 601, PERIOD_S):
        engine.record_demand(5, 5, now)
        engine.record_answer(now)
        if now % 60 == 30:
            engine.record_wait(now)
    assert engine.get_requests_stalled_s(600) == 600


def test_the_copies_of_others_do_not_hide_a_silent_server():
    engine = EngineActivity(is_silent=True)
    for now in range(0, 601, PERIOD_S):
        engine.record_demand(0, 0, now, is_known=False)
        engine.record_wait(now)
    assert engine.get_stalled_s(600) == 600


async def test_a_load_in_the_background_excuses_no_other_engine(rank):
    worker, _ = rank.start((0, 1), is_in_lockstep=True)
    load = rank.copy(worker, "load")
    assert await rank.probe(lambda: (load(), worker.begin_step())) == 30


@pytest.mark.parametrize("content", [None, b"", b"short", b"\xff" * 4096])
@pytest.mark.parametrize("ranks", [(), (0, 1)])
async def test_a_rank_without_a_valid_record_is_judged_by_its_metrics(rank, ranks, content):
    rank.start(ranks)
    (path,) = rank.directory.iterdir()
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    assert await rank.probe(rank.idle) == 30
    assert json.loads((rank.directory / LIMITS_FILE).read_text())["LOAD"] == 720


def test_a_request_that_is_being_loaded_is_not_stuck_although_others_overtake_it():
    loading, lost = EngineActivity(), EngineActivity()
    for now in range(0, 100, PERIOD_S):
        loading.record_background_load(now)
        for engine in (loading, lost):
            engine.overtaken.add_sample(1, now / 100, now)
    assert (loading.are_requests_stuck(100), lost.are_requests_stuck(100)) == (False, True)


@pytest.mark.parametrize(("advances_until", "cancelled_at"), [(0, 720), (1000, 1728)])
def test_the_limit_of_a_request_runs_only_while_no_load_advances(advances_until, cancelled_at):
    history, engine = StallHistory(), EngineActivity()
    for now in range(0, 3000, PERIOD_S):
        if 0 < now <= advances_until:
            engine.record_background_load(now)
        limits = compute_request_limits(180, 480, history.loading_s)
        if now >= limits[Obstacle.LOAD]:
            break
        history.add_report([StalledRequest("body", "id", Obstacle.LOAD, now)], limits, [engine], now)
    assert now == cancelled_at
    history.add_report([], limits, [engine], now)
    assert history.loading_s == 0
