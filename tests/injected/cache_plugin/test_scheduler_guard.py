"""What the scheduler discards after a failed load."""

from types import SimpleNamespace

import pytest

from yrnode.injected.cache_plugin.save_gate import STAMP
from yrnode.injected.cache_plugin.scheduler_guard import SchedulerGuard
from yrnode.injected.cache_plugin.shared_state import SharedState, Slot

POOL = range(20)
HIT = (256, False)


class Scheduler:
    """Has the policy `recompute`. Like vLLM after a preemption, it finds no affected request by itself."""

    def __init__(self, state, *, spans_nodes=False):
        self.state = state
        self.recompute_kv_load_failures = True
        self.failed_recving_kv_req_ids = set()
        self.requests = {}
        self.evicted = set()
        self.kv_cache_manager = SimpleNamespace(
            get_block_ids=lambda name: (self.requests[name].blocks,),
            block_pool=SimpleNamespace(blocks=POOL),
            evict_blocks=self.evicted.update,
        )
        self.connector = SimpleNamespace(
            build_connector_meta=lambda step: SimpleNamespace(requests=step.loads),
            get_num_new_matched_tokens=lambda *_: HIT,
        )
        SchedulerGuard(self, state, spans_nodes=spans_nodes).attach(self.connector)

    def add(self, prompt, blocks):
        """A prompt has one letter for each block, and is also the request's ID."""
        hashes = [prompt[: end + 1].encode() for end in range(len(prompt))]
        request = SimpleNamespace(request_id=prompt, blocks=blocks, block_hashes=hashes, is_finished=lambda: False)
        self.requests[prompt] = request
        return request

    def schedule(self, resumed=(), loading=(), **started):
        for prompt, blocks in started.items():
            self.add(prompt, blocks)
        step = SimpleNamespace(
            scheduled_new_reqs=[SimpleNamespace(req_id=prompt) for prompt in started],
            scheduled_cached_reqs=SimpleNamespace(resumed_req_ids=resumed),
            loads=[SimpleNamespace(req_id=each, load_spec=SimpleNamespace(can_load=True)) for each in loading],
        )
        step.metadata = self.connector.build_connector_meta(step)
        return step

    def _handle_invalid_blocks(self, invalid):
        assert invalid
        assert all(isinstance(each, str) or each in POOL for each in invalid)
        return set()

    _handle_failed_recving = _handle_invalid_blocks

    def update_from_output(self, _step, invalid=()):
        """Return the requests that end with an error."""
        failed = self._handle_invalid_blocks(invalid) if invalid else set()
        return set() if self.recompute_kv_load_failures else failed


@pytest.fixture
def scheduler():
    return Scheduler(SharedState([Slot()], 0))


def test_requests_in_flight_fail_if_they_may_have_used_the_blocks(scheduler):
    scheduler.update_from_output(scheduler.schedule(az=[1, 9]))
    loading = scheduler.schedule(abc=[1, 2, 3], xy=[7, 8])
    # It has an intact copy of the second block, and reuses the third.
    scheduler.add("abcd", [1, 5, 3, 4])
    scheduler.schedule(resumed=["abcd"])
    assert scheduler.update_from_output(loading, {2}) == {"abc", "abcd"}
    assert scheduler.recompute_kv_load_failures


def test_a_failed_step_fails_its_loading_requests_and_those_with_their_prefix(scheduler):
    failing = scheduler.schedule(loading=["abc"], abc=[1, 2, 3], xy=[7, 8])
    scheduler.schedule(loading=["mn"], abd=[1, 2, 4], mn=[10, 11])
    assert scheduler.update_from_output(failing, {-1}) == {"abc", "abd"}
    assert scheduler.evicted == set(POOL)


def test_a_failed_step_that_is_reported_late_still_empties_the_prefix_cache(scheduler):
    scheduler.update_from_output(scheduler.schedule(loading=["abc"], abc=[1, 2, 3]))
    assert scheduler.update_from_output(scheduler.schedule(xy=[7, 8]), {-1}) == set()
    assert scheduler.evicted == set(POOL)


def test_the_blocks_of_a_cancelled_request_are_evicted(scheduler):
    loading = scheduler.schedule(abc=[1, 2, 3])
    del scheduler.requests["abc"]
    assert scheduler.update_from_output(loading, {2}) == set()
    assert scheduler.evicted == set(POOL)


def test_a_failed_asynchronous_load_is_left_to_vllm_but_not_repeated(scheduler):
    waiting = scheduler.add("xy", [7, 8])
    scheduler.failed_recving_kv_req_ids.add("xy")
    assert scheduler.update_from_output(scheduler.schedule(abc=[1, 2, 3]), {8}) == set()
    assert not scheduler.evicted
    assert scheduler.connector.get_num_new_matched_tokens(waiting, 0) == (0, False)


def test_only_the_failed_prompt_bypasses_the_cache(scheduler):
    scheduler.update_from_output(scheduler.schedule(abc=[1, 2, 3]), {2})
    match = scheduler.connector.get_num_new_matched_tokens
    assert [match(scheduler.add(prompt, []), 0) for prompt in ("abc", "abd", "")] == [(0, False), HIT, HIT]


def test_on_several_nodes_all_prompts_bypass_it(scheduler):
    scheduler = Scheduler(scheduler.state, spans_nodes=True)
    match = scheduler.connector.get_num_new_matched_tokens
    assert match(scheduler.add("xy", []), 0) == HIT
    scheduler.update_from_output(scheduler.schedule(abc=[1, 2, 3]), {2})
    assert match(scheduler.add("xy", []), 0) == (0, False)


def test_a_load_that_is_reported_by_request_is_not_repeated(scheduler):
    waiting = scheduler.add("xy", [7, 8])
    scheduler._handle_failed_recving({"xy"})
    assert scheduler.connector.get_num_new_matched_tokens(waiting, 0) == (0, False)


def test_each_step_names_the_last_one_that_was_processed(scheduler):
    steps = [scheduler.schedule(), scheduler.schedule()]
    scheduler.update_from_output(steps[0])
    steps.append(scheduler.schedule())
    assert [getattr(step.metadata, STAMP) for step in steps] == [(1, 0), (2, 0), (3, 1)]


def test_an_unknown_scheduler_serves_without_the_cache(scheduler):
    del scheduler.kv_cache_manager.get_block_ids
    assert scheduler.schedule(abc=[1, 2, 3]).metadata
    assert scheduler.state.is_open
    assert b"get_block_ids" in scheduler.state.own.defect
