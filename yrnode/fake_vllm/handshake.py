"""What Mooncake's connector adds to the requests and answers of prefill and decode ranks. No blocks are moved."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping
from typing import Any

from yrnode.fake_vllm.options import VllmOptions


def describe_blocks(
    options: VllmOptions, transfer: Mapping[str, Any], request_id: str, prompt_tokens: int
) -> dict[str, Any] | None:
    """`kv_transfer_params` of an answer: where a decode rank finds the blocks, if the request is for one."""
    if not _has_mooncake(options) or not transfer.get("do_remote_decode"):
        return None
    return {
        "do_remote_prefill": True,
        "do_remote_decode": False,
        "remote_block_ids": [list(range(math.ceil(prompt_tokens / options.block_size)))],
        "remote_engine_id": f"fake-{os.getpid()}",
        "remote_request_id": request_id,
        "remote_host": os.environ.get("VLLM_HOST_IP", options.host),
        "remote_port": options.port,
    }


def is_fatal(options: VllmOptions, transfer: Mapping[str, Any]) -> bool:
    """Whether a request with these `kv_transfer_params` ends the engine."""
    if transfer.get("do_remote_prefill") and _has_mooncake(options):
        return not transfer.get("remote_block_ids")
    return options.fake_decode_only and (options.kv_transfer_config or {}).get("kv_role") == "kv_consumer"


def _has_mooncake(options: VllmOptions) -> bool:
    return "MooncakeConnectorV1" in json.dumps(options.kv_transfer_config)
