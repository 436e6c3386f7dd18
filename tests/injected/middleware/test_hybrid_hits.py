"""Decode loses its prefix cache only with a `MooncakeConnectorV1` that lacks the fix for hits."""

import sys
from dataclasses import make_dataclass
from types import SimpleNamespace as Of

import pytest

from yrnode.injected.middleware.failed_transfers import MOONCAKE_MODULES
from yrnode.injected.middleware.hybrid_hits import avoid_local_hits

V1, HYBRID_CONNECTOR = MOONCAKE_MODULES
FULL, WINDOW = Of(), Of(sliding_window=256)


@pytest.mark.parametrize(
    ("module", "fields", "groups", "has_cache"),
    [
        (V1, [], [FULL, WINDOW], False),
        (V1, [], [FULL, FULL], False),
        (V1, [], [WINDOW], False),
        (V1, [], [FULL], True),
        (V1, ["remote_group_first_pages"], [FULL, WINDOW], True),
        (HYBRID_CONNECTOR, [], [FULL, WINDOW], True),
    ],
)
def test_when_decode_keeps_its_prefix_cache(monkeypatch, module, fields, groups, has_cache):
    """Each connector here reports failed requests, as it has since 0.31, four releases before the fix."""
    monkeypatch.setitem(sys.modules, module, Of(ReqMeta=make_dataclass("ReqMeta", ["remote_block_ids", *fields])))
    scheduler = Of(
        connector=type("MooncakeConnector", (), {"__module__": module, "get_transfer_results": None})(),
        vllm_config=Of(kv_transfer_config=Of(is_kv_consumer=True)),
        kv_cache_config=Of(kv_cache_groups=groups),
        kv_cache_manager=Of(enable_caching=True, coordinator=Of(single_type_managers=groups)),
    )
    avoid_local_hits(scheduler)
    assert scheduler.kv_cache_manager.enable_caching is has_cache
