"""Read how long a KV connector holds the blocks of a prompt, and make it free them early.

The connector (Mooncake V1, Mooncake V2 or NIXL) is recognized by the keys of its `kv_transfer_params`.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Mapping
from typing import Any

from yrnode.injected.middleware.engine import BlockLease

log = logging.getLogger("vllm.yrnode")

_TIMEOUT_VARIABLES = ("VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", "VLLM_NIXL_ABORT_REQUEST_TIMEOUT")
"""The variables that set how long prefill holds blocks which no decode rank fetches.

Releases that have both may read the second one also for Mooncake.
"""
_DEFAULT_TIMEOUT_S = 480
_DEFAULT_NIXL_LEASE_S = 30
_V2_LEASE = "remote_kv_lease_duration"
_V1_WORKERS = "remote_multi_nodes_meta_mapping"
_DONE = b"done_recving_msg"
_REPLY_TIMEOUT_MS = 5000


def read_lease(transfer: Mapping[str, Any], extra_config: Mapping[str, Any]) -> BlockLease:
    """Return how long the connector holds the blocks that the `kv_transfer_params` in `transfer` describe.

    `extra_config` is the rank's `kv_connector_extra_config`.
    """
    if _V2_LEASE in transfer:
        return BlockLease(transfer[_V2_LEASE], is_renewed=True)
    is_nixl_with_lease = "tp_size" in transfer and "remote_num_tokens" in transfer
    if is_nixl_with_lease:
        return BlockLease(extra_config.get("kv_lease_duration", _DEFAULT_NIXL_LEASE_S), is_renewed=True)
    envs = sys.modules.get("vllm.envs")
    known = [getattr(envs, name) for name in _TIMEOUT_VARIABLES if hasattr(envs, name)]
    return BlockLease(float(min(known, default=os.environ.get(_TIMEOUT_VARIABLES[0], _DEFAULT_TIMEOUT_S))))


def list_release_messages(transfer: Mapping[str, Any]) -> list[tuple[str, int, tuple[object, ...]]]:
    """List the host, port and message that make each worker of prefill's Mooncake connector free the blocks.

    It is the message that decode sends after a transfer. NIXL has no such listener, so its lease runs out.
    """
    done = (_DONE, transfer.get("remote_request_id"))
    if _V2_LEASE in transfer:
        return [(transfer["remote_host"], transfer["remote_port"], done)]
    return [
        (worker["host"], worker.get("handshake_port", transfer["remote_port"] + int(offset)), (*done, {}))
        for offset, worker in transfer.get(_V1_WORKERS, {}).items()
    ]


def release_blocks(transfer: Mapping[str, Any]) -> None:
    """Send prefill's connector the messages that free the blocks of a prompt. This call blocks."""
    # Both packages come with vLLM, but the daemon's Python may lack them.
    import msgspec
    import zmq

    for host, port, message in list_release_messages(transfer):
        try:
            with zmq.Context() as context, context.socket(zmq.REQ) as socket:
                socket.linger = 0
                socket.rcvtimeo = _REPLY_TIMEOUT_MS
                socket.ipv6 = ":" in host
                socket.connect(f"tcp://[{host}]:{port}" if socket.ipv6 else f"tcp://{host}:{port}")
                socket.send(msgspec.msgpack.encode(message))
                socket.recv()
        except zmq.ZMQError as e:
            log.warning("yrnode: the connector at %s:%s keeps abandoned blocks until its timeout: %s", host, port, e)
