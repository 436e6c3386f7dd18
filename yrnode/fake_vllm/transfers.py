"""The side channel of Mooncake's connector: a decode rank fetches blocks, and the prefill rank then frees them.

No blocks are moved.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
from collections.abc import Mapping
from typing import Any

from yrnode.fake_vllm.faults import POLL_PERIOD_S, Faults
from yrnode.fake_vllm.frontend import EngineConnection, Frontend
from yrnode.fake_vllm.options import VllmOptions
from yrnode.fake_vllm.process_titles import write_log_record


class Transfers:
    """Both ends of the channel. vLLM has them in its Workers, the fake vLLM in its API server."""

    def __init__(self, options: VllmOptions, frontend: Frontend) -> None:
        self._options = options
        self._frontend = frontend
        self._host = os.environ.get("VLLM_HOST_IP", options.host)
        self._known_engines: set[str] = set()
        self._held: set[str] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def listen(self) -> None:
        if has_mooncake(self._options):
            self._server = await asyncio.start_server(self._give_blocks, self._host, port=0)

    async def _give_blocks(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, ValueError), contextlib.closing(writer):
            engine_id, request_id = json.loads(await reader.readline())
            if engine_id == _get_engine_id():
                writer.write(b"done\n" if request_id in self._held else b"freed\n")
                self.free_blocks(request_id)

    def free_blocks(self, request_id: str) -> None:
        self._held.discard(request_id)
        for engine in self._frontend.engines:
            engine.send({"op": "free", "id": request_id})

    def describe_blocks(self, request_id: str, prompt_tokens: int) -> dict[str, Any]:
        """Return the `kv_transfer_params` of a prefill response, with which a decode rank finds the blocks."""
        self._held.add(request_id)
        return {
            "do_remote_prefill": True,
            "do_remote_decode": False,
            "remote_block_ids": [list(range(math.ceil(prompt_tokens / self._options.block_size)))],
            "remote_engine_id": _get_engine_id(),
            "remote_request_id": request_id,
            "remote_host": self._host,
            "remote_port": self._server.sockets[0].getsockname()[1],
        }

    def start_fetch(self, engine: EngineConnection, request_id: str, place: Mapping[str, Any]) -> None:
        """Fetch the blocks of a request, even if its client leaves, and send the result to the engine."""
        task = asyncio.create_task(self._fetch(engine, request_id, place))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _fetch(self, engine: EngineConnection, request_id: str, place: Mapping[str, Any]) -> None:
        faults = Faults(self._options.fake_faults, engine.metrics.rank)
        while (effect := faults.read("transfer").effect) == "hang":  # noqa: ASYNC110  a file has no event
            await asyncio.sleep(10 * POLL_PERIOD_S)
        if (fault := faults.read("transfer")).effect == "sleep":
            await asyncio.sleep(float(fault.argument))
        remote = str(place.get("remote_engine_id"))
        is_stale = effect == "stale" and remote not in self._known_engines
        # The prefill rank also frees the blocks of a copy that fails.
        is_copied = await _request_blocks(place) and effect != "raise" and not is_stale
        if is_copied:
            self._known_engines.add(remote)
        else:
            text = f"Failed to transfer KV cache for request {request_id}: Mooncake transfer failed, ret: -1"
            write_log_record("ERROR", text)
        engine.send({"op": "fetched", "id": request_id, "is_copied": is_copied})


async def _request_blocks(place: Mapping[str, Any]) -> bool:
    try:
        reader, writer = await asyncio.open_connection(place["remote_host"], place["remote_port"])
        with contextlib.closing(writer):
            writer.write(json.dumps([place["remote_engine_id"], place["remote_request_id"]]).encode() + b"\n")
            reply = await reader.readline()
    except (OSError, KeyError):
        return False
    if reply == b"freed\n":
        # A real connector would copy whatever the blocks now contain.
        write_log_record("WARNING", f"The blocks of {place['remote_request_id']} were freed during their transfer")
    return bool(reply)


def _get_engine_id() -> str:
    return f"fake-{os.getpid()}"


def is_fatal(options: VllmOptions, transfer: Mapping[str, Any]) -> bool:
    """Whether a request with these `kv_transfer_params` ends the engine."""
    if transfer.get("do_remote_prefill") and has_mooncake(options):
        return not transfer.get("remote_block_ids")
    return options.fake_decode_only and (options.kv_transfer_config or {}).get("kv_role") == "kv_consumer"


def has_mooncake(options: VllmOptions) -> bool:
    config = json.dumps(options.kv_transfer_config)
    return any(f'"Mooncake{name}"' in config for name in ("ConnectorV1", "ConnectorV2", "PullConnector"))
