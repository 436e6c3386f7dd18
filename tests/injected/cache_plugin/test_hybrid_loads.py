"""How the failed asynchronous load of a model with two KV cache groups reaches its request."""

import sys
from types import SimpleNamespace

import pytest

from yrnode.injected.cache_plugin.hybrid_loads import discard_failed_loads, hides_failed_loads, report_failed_blocks
from yrnode.injected.cache_plugin.stores import CONNECTOR_MODULE, TRANSFER_MODULE

BLOCKS = {"failed": ([1, 2], [0, 3]), "intact": ([4, 5], [0, 6]), "running": ([7], [8])}


def create_request(name):
    status = SimpleNamespace(name="RUNNING" if name == "running" else "WAITING_FOR_REMOTE_KVS")
    return SimpleNamespace(request_id=name, status=status, num_computed_tokens=256)


@pytest.mark.parametrize(
    ("groups", "receiver", "is_hidden"),
    [(2, {}, True), (2, {"_finish_failed_receives": None}, False), (1, {}, False)],
)
def test_a_store_that_can_report_requests_may_still_hide_a_failure(monkeypatch, groups, receiver, is_hidden):
    transfer = SimpleNamespace(KVCacheStoreRecvingThread=SimpleNamespace(**receiver))
    monkeypatch.setitem(sys.modules, TRANSFER_MODULE, transfer)
    connector = type("Connector", (), {"__module__": CONNECTOR_MODULE, "get_transfer_results": None})()
    connector.use_layerwise = False
    connector.connector_worker = SimpleNamespace(load_async=True)
    connector._kv_cache_config = SimpleNamespace(kv_cache_groups=[None] * groups)
    assert hides_failed_loads(connector) is is_hidden


def test_a_worker_reports_each_failed_block_once_and_never_the_null_block(monkeypatch):
    transfer = SimpleNamespace(record_failed_blocks=lambda block_ids, _results: set(block_ids))
    monkeypatch.setitem(sys.modules, TRANSFER_MODULE, transfer)
    connector = SimpleNamespace(get_block_ids_with_load_errors=lambda: {9})
    report_failed_blocks(connector)
    assert transfer.record_failed_blocks([0, 3], [1, 1]) == {0, 3}
    transfer.record_failed_blocks([5], [1])
    assert [connector.get_block_ids_with_load_errors() for _ in range(2)] == [{3, 5, 9}, {9}]


def test_a_block_of_any_group_discards_the_whole_load_of_its_request():
    def unpack_single_group(*_, **__):
        raise ValueError("too many values to unpack")

    manager = SimpleNamespace(get_block_ids=BLOCKS.get)
    scheduler = SimpleNamespace(kv_cache_manager=manager, _update_requests_with_invalid_blocks=unpack_single_group)
    discard_failed_loads(scheduler)
    requests = list(map(create_request, BLOCKS))
    update = scheduler._update_requests_with_invalid_blocks
    assert update(iter(requests), {3}, {}, evict_blocks=False) == ({"failed"}, 256, set())
    assert [request.num_computed_tokens for request in requests] == [0, 256, 256]
    with pytest.raises(ValueError, match="too many values"):
        update(requests, {8}, {})


def test_a_scheduler_that_accepts_no_blocks_gets_their_requests():
    def accept_only_transfers(invalid, _tokens):
        if not all(isinstance(each, str) for each in invalid):
            raise RuntimeError("several KV cache groups")
        return invalid

    scheduler = SimpleNamespace(
        kv_cache_manager=SimpleNamespace(get_block_ids=BLOCKS.get),
        requests={name: create_request(name) for name in BLOCKS},
        _handle_invalid_blocks=accept_only_transfers,
        _handle_failed_recving=set,
    )
    discard_failed_loads(scheduler)
    assert scheduler._handle_invalid_blocks({3, "transfer"}, {}) == {"failed", "transfer"}
    assert scheduler._handle_invalid_blocks({99}, {}) == set(), (
        "another worker may report the blocks of an ended request"
    )
    with pytest.raises(RuntimeError, match="several"):
        scheduler._handle_invalid_blocks({8}, {})
