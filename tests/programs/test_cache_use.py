"""Which ranks read from an external cache."""

from __future__ import annotations

import json
from typing import Any

import pytest

from yrnode.programs.vllm.spec.cache_use import uses_external_cache


def ascend_store(role: str = "", **extra: Any) -> dict[str, Any]:
    config: dict[str, Any] = {"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": extra}
    return {**config, "kv_role": role} if role else config


def combine(role: str, *connectors: dict[str, Any]) -> dict[str, Any]:
    extra = {"connectors": list(connectors)}
    return {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": extra}


MOONCAKE = {"kv_connector": "MooncakeConnectorV1", "kv_connector_extra_config": {"use_ascend_direct": True}}


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (ascend_store("kv_both"), True),
        (ascend_store("kv_producer"), True),
        (ascend_store("kv_consumer"), False),
        (ascend_store("kv_consumer", consumer_is_to_load=True), True),
        (ascend_store("kv_consumer", enable_lookup=True), True),
        (ascend_store("kv_both", enable_lookup=False), False),
        (combine("kv_producer", MOONCAKE, ascend_store("kv_producer")), True),
        (combine("kv_consumer", MOONCAKE, ascend_store("kv_consumer")), False),
        (combine("kv_consumer", MOONCAKE, ascend_store()), False),
        (combine("kv_consumer", MOONCAKE, ascend_store(consumer_is_to_load=True)), True),
        ({**MOONCAKE, "kv_role": "kv_producer"}, False),
        ({"kv_connector": "MooncakePullConnector", "kv_role": "kv_producer"}, False),
        ({"kv_connector": "MooncakePushConnector", "kv_role": "kv_producer"}, False),
        # An unknown connector may read from a cache.
        ({"kv_connector": "Mine", "kv_role": "kv_both"}, True),
        ({"kv_connector": "Mine", "kv_connector_extra_config": None}, True),
        ([], True),
        ("{", True),
    ],
)
def test_role_and_connector_decide(config: Any, expected: bool) -> None:
    text = config if isinstance(config, str) else json.dumps(config)
    assert uses_external_cache(("vllm", "serve", "m", "--kv-transfer-config", text, "--port", "1")) is expected


@pytest.mark.parametrize("argv", [(), ("vllm",), ("vllm", "--kv-transfer-config")])
def test_no_connector_is_configured(argv: tuple[str, ...]) -> None:
    assert not uses_external_cache(argv)
