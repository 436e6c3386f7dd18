"""How the failed asynchronous load of a model with two KV cache groups reaches its request."""

import sys
from types import SimpleNamespace

import pytest

from yrnode.injected.cache_plugin.hybrid_loads import discard_failed_loads, report_failed_blocks
from yrnode.injected.cache_plugin.stores import TRANSFER_MODULE

BLOCKS = {"failed": ([1, 2], [0, 3]), "intact": ([4, 5], [0, 6]), "running": ([7], [8])}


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

    def create_request(name):
        status = SimpleNamespace(name="RUNNING" if name == "running" else "WAITING_FOR_REMOTE_KVS")
        return SimpleNamespace(request_id=name, status=status, num_computed_tokens=256)

    manager = SimpleNamespace(get_block_ids=BLOCKS.get)
    scheduler = SimpleNamespace(kv_cache_manager=manager, _update_requests_with_invalid_blocks=unpack_single_group)
    discard_failed_loads(scheduler)
    requests = list(map(create_request, BLOCKS))
    update = scheduler._update_requests_with_invalid_blocks
    assert update(iter(requests), {3}, {}, evict_blocks=False) == ({"failed"}, 256, set())
    assert [request.num_computed_tokens for request in requests] == [0, 256, 256]
    with pytest.raises(ValueError, match="too many values"):
        update(requests, {8}, {})
