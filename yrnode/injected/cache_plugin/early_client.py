"""Give the client of datasystem 0.8 the methods of 0.9 that vllm-ascend 0.35 calls. No later release needs this."""

from __future__ import annotations

import copy
import importlib
import re
from typing import Any

EARLY_KEY = re.compile(r"[\w!#%()*+:;=@^-]{1,255}", re.ASCII)
"""Matches the keys that datasystem 0.8 accepts. A change would lose the blocks that running ranks have cached."""


def is_early_client(client_class: type) -> bool:
    return not any(hasattr(client_class, method.__name__) for method in _METHODS)


def add_missing_methods(client_class: type) -> None:
    for method, needed in _METHODS.items():
        if hasattr(client_class, needed) and not hasattr(client_class, method.__name__):
            setattr(client_class, method.__name__, method)


def batch_is_exist(client: Any, keys: list[str]) -> list[int]:
    return [int(is_found) for is_found in client.exist(keys)]


def mget_h2d_from_multi_buffers(
    client: Any, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], sub_timeout_ms: int = 0
) -> Any:
    return client.mget_h2d(keys, _describe_blocks(addresses, sizes), sub_timeout_ms)


def mset_d2h_from_multi_buffers(
    client: Any, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], set_param: Any
) -> None:
    # Datasystem 0.8 rejects NX for several keys, but skips those that its worker has.
    without_nx = copy.copy(set_param)
    without_nx.existence = type(set_param.existence).NONE
    client.mset_d2h(keys, _describe_blocks(addresses, sizes), without_nx)


def _describe_blocks(addresses: list[list[int]], sizes: list[list[int]]) -> list[Any]:
    sdk = importlib.import_module("yr.datasystem.hetero_client")
    device = int(importlib.import_module("torch").npu.current_device())
    return [sdk.DeviceBlobList(device, list(map(sdk.Blob, *block))) for block in zip(addresses, sizes, strict=True)]


_METHODS = {batch_is_exist: "exist", mget_h2d_from_multi_buffers: "mget_h2d", mset_d2h_from_multi_buffers: "mset_d2h"}
"""The added methods, each with the client's method that it calls."""
