"""The store's scheduler names no block that has left its request's sliding window."""

from types import SimpleNamespace as Of

import pytest

from yrnode.injected.cache_plugin.released_windows import await_saves, mark_released_blocks
from yrnode.injected.cache_plugin.shared_state import SharedState, Slot
from yrnode.injected.cache_plugin.stores import CONNECTOR_MODULE

KNOWN = ([1, 2, 3], [4, 5, 6], [7, 8, 9])
"""The blocks that the store has seen: of full attention, of a sliding window, and of a recurrent state."""


@pytest.mark.parametrize(
    ("table", "own_side", "expected"),
    [
        ([4, 5, 6], Of(), [4, 5, 6]),
        ([0, 0, 6, 4], Of(), [0, 0, 6]),
        ([], Of(), [0, 0, 0]),
        ([0, 0, 6], Of(_sync_swa_block_ids=None, swa_group_ids={1}), [4, 5, 6]),
        ([0, 0, 6], Of(_sync_swa_block_ids=None, swa_group_ids=set()), [0, 0, 6]),
    ],
    ids=[
        "all are held",
        "a released one is reused",
        "the request has ended",
        "a release with the fix",
        "a fix for other groups",
    ],
)
def test_which_blocks_are_saved(table, own_side, expected):
    request = Of(req_id="r", can_save=True, block_ids_by_group=list(KNOWN))
    connector = type("Connector", (), {"__module__": CONNECTOR_MODULE, "use_layerwise": False})()
    connector.connector_scheduler = own_side
    connector.build_connector_meta = lambda _: Of(requests=[request])
    coordinator = Of(single_type_managers=[Of(), Of(sliding_window=256), Of()])
    manager = Of(coordinator=coordinator, get_block_ids=lambda _: ([1, 2, 3], table, [0, 0, 9]))
    state = SharedState([Slot()], 0)
    mark_released_blocks(Of(kv_cache_manager=manager), connector, state)
    connector.build_connector_meta(None)
    assert request.block_ids_by_group == [KNOWN[0], expected, KNOWN[2]]
    assert KNOWN[1] == [4, 5, 6], "the store's own list of the request stays complete"
    assert not state.is_disabled


def test_a_store_without_lists_for_each_group_is_turned_off_before_its_first_save():
    connector = type("Connector", (), {"__module__": CONNECTOR_MODULE, "use_layerwise": False})()
    connector.connector_scheduler = Of()
    connector.build_connector_meta = lambda _: Of(requests=[Of(req_id="r", can_save=True, block_ids=[4])])
    manager = Of(coordinator=Of(single_type_managers=[Of(sliding_window=256)]), get_block_ids=lambda _: ([4],))
    state = SharedState([Slot()], 0)
    mark_released_blocks(Of(kv_cache_manager=manager), connector, state)
    assert connector.build_connector_meta(None).requests
    assert state.is_disabled


@pytest.mark.parametrize(("methods", "waits"), [({}, 1), ({"wait_for_previous_save": None}, 0)])
def test_a_step_awaits_its_saves_unless_the_worker_does_so_itself(methods, waits):
    joins = []
    connector = type("Connector", (), {"__module__": CONNECTOR_MODULE, "use_layerwise": False})()
    connector.connector_scheduler = Of(_sync_swa_block_ids=None, swa_group_ids={0})
    connector.connector_worker = Of(kv_send_thread=Of(request_queue=Of(join=lambda: joins.append(1))), **methods)
    connector.build_connector_meta = lambda _: Of(requests=[])
    manager = Of(coordinator=Of(single_type_managers=[Of(sliding_window=256)]))
    mark_released_blocks(Of(kv_cache_manager=manager), connector, SharedState([Slot()], 0))
    connector._connector_metadata = connector.build_connector_meta(None)
    await_saves(connector)
    assert len(joins) == waits
