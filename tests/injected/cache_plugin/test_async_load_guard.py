"""What the scheduler's side of the store reports about an asynchronous load."""

from types import SimpleNamespace

import pytest

from yrnode.injected.cache_plugin.async_loads import AsyncLoadGuard


class Pool:
    """Like that of vllm-ascend 0.23, it takes a load for a save."""

    def __init__(self):
        self.loading = set()
        self.requests = {}
        self._request_trackers = {}

    def _process_async_load_request(self, request_id, request, _block_ids):
        if request is None:
            return None
        self._request_trackers[request_id] = SimpleNamespace(num_saved_tokens=256)
        return SimpleNamespace(can_save=True, load_spec="spec")

    def build_connector_meta(self, _step):
        return SimpleNamespace(loading_req_ids=set(self.loading))


@pytest.fixture
def pool():
    pool = Pool()
    AsyncLoadGuard(SimpleNamespace(requests=pool.requests), pool).attach()
    return pool


def test_a_load_saves_nothing_and_its_request_waits_for_no_save(pool):
    load = pool._process_async_load_request("xy", "request", [[7, 8]])
    assert (load.can_save, load.load_spec) == (False, "spec")
    assert pool._request_trackers["xy"].num_saved_tokens == 0
    assert pool._process_async_load_request("without a load", None, [[]]) is None


def test_workers_report_the_load_of_an_ended_request_until_its_blocks_are_freed(pool):
    pool.requests |= {name: SimpleNamespace(request_id=name, is_finished=lambda: False) for name in ("xy", "ab")}
    pool.loading = {"xy", "ab"}
    pool.build_connector_meta(None)
    pool.requests["xy"].is_finished = lambda: True
    pool.loading = set()
    assert [pool.build_connector_meta(None).loading_req_ids for _ in range(2)] == [{"xy"}] * 2
    del pool.requests["xy"]
    assert pool.build_connector_meta(None).loading_req_ids == set()
