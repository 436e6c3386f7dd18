"""What Mooncake's connector adds to the requests and answers of prefill and decode ranks. No blocks are moved."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping
from typing import Any

from yrnode.fake_vllm.options import VllmOptions


def describe_blocks(
    options: VllmOptions, address: tuple[str, int], request_id: str, prompt_tokens: int
) -> dict[str, Any]:
    """`kv_transfer_params` of an answer: where a decode rank finds the blocks."""
    return {
        "do_remote_prefill": True,
        "do_remote_decode": False,
        "remote_block_ids": [list(range(math.ceil(prompt_tokens / options.block_size)))],
        "remote_engine_id": get_engine_id(),
        "remote_request_id": request_id,
        "remote_host": address[0],
        "remote_port": address[1],
    }


def get_engine_id() -> str:
    return f"fake-{os.getpid()}"


def is_fatal(options: VllmOptions, transfer: Mapping[str, Any]) -> bool:
    """Whether a request with these `kv_transfer_params` ends the engine."""
    if transfer.get("do_remote_prefill") and has_mooncake(options):
        return not transfer.get("remote_block_ids")
    return options.fake_decode_only and (options.kv_transfer_config or {}).get("kv_role") == "kv_consumer"


def has_mooncake(options: VllmOptions) -> bool:
    return "MooncakeConnectorV1" in json.dumps(options.kv_transfer_config)
