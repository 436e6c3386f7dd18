"""The store's scheduler names no block that has left its request's sliding window."""

from types import SimpleNamespace as Of

import pytest

from yrnode.injected.cache_plugin.released_windows import mark_released_blocks
from yrnode.injected.cache_plugin.stores import CONNECTOR_MODULE

KNOWN = ([1, 2, 3], [4, 5, 6], [7, 8, 9])
"""The blocks that the store has seen: of full attention, of a sliding window, and of a recurrent state."""


@pytest.mark.parametrize(
    ("table", "own_side", "expected"),
    [
        ([4, 5, 6], Of(), [4, 5, 6]),
        ([0, 0, 6, 4], Of(), [0, 0, 6]),
        ([], Of(), [0, 0, 0]),
        ([0, 0, 6], Of(_sync_swa_block_ids=None), [4, 5, 6]),
    ],
    ids=["all are held", "a released one is reused", "the request has ended", "a release with the fix"],
)
def test_which_blocks_are_saved(table, own_side, expected):
    request = Of(req_id="r", can_save=True, block_ids_by_group=list(KNOWN))
    connector = type("Connector", (), {"__module__": CONNECTOR_MODULE, "use_layerwise": False})()
    connector.connector_scheduler = own_side
    connector.build_connector_meta = lambda _: Of(requests=[request])
    coordinator = Of(single_type_managers=[Of(), Of(sliding_window=256), Of()])
    manager = Of(coordinator=coordinator, get_block_ids=lambda _: ([1, 2, 3], table, [0, 0, 9]))
    mark_released_blocks(Of(kv_cache_manager=manager), connector)
    connector.build_connector_meta(None)
    assert request.block_ids_by_group == [KNOWN[0], expected, KNOWN[2]]
    assert KNOWN[1] == [4, 5, 6], "the store's own list of the request stays complete"
