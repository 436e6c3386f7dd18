"""The external KV cache: the real client of the datasystem, used as vLLM's yuanrong backend uses it.

Only the constructor fails. Later errors are logged, and the blocks count as missing.
"""

from __future__ import annotations

import hashlib
import json
import os
import queue
import re
import threading
import time
from collections.abc import Iterator
from typing import Any

from yrnode.fake_vllm.options import VllmOptions
from yrnode.fake_vllm.process_titles import write_log_record

KEYS_PER_CALL = 512
"""The most keys in one call of the datasystem's client, which accepts fewer than 2000."""
LOAD_STUCK = -1
"""The result of `load`, instead of a count, if the load neither ends nor fails."""
_CONNECT_PERIOD_S = 0.5
_MAX_KEY_LENGTH = 1024
_FORBIDDEN_IN_KEY = re.compile(r"[^\w!@#%^*()+=:;-]", re.ASCII)
_CHECK_NETWORK = "Check network and yuanrong service."


def find_yuanrong_connector(config: dict[str, Any] | None) -> dict[str, Any] | None:
    """Find the AscendStore connector with the backend yuanrong in `--kv-transfer-config`, at any depth."""
    if not config:
        return None
    extra = config.get("kv_connector_extra_config") or {}
    if config.get("kv_connector") == "AscendStoreConnector" and extra.get("backend") == "yuanrong":
        return config
    return next((c for inner in extra.get("connectors") or [] if (c := find_yuanrong_connector(inner))), None)


def build_key(model: str, tp_rank: int, block: str) -> str:
    """Build a block's key as vllm-ascend 0.26 does.

    It lacks the model's whole path and any size, so keys can collide.
    """
    name = model.rstrip("/").rpartition("/")[2]
    ranks = f"pcp:0@dcp:0@head_or_tp_rank:{tp_rank}@pp_rank:0"
    key = f"{name}@{ranks}@group:0@cache_role:kv@cache_family:default@{block}"
    if len(key) <= _MAX_KEY_LENGTH and not _FORBIDDEN_IN_KEY.search(key):
        return key
    digest = f"__{hashlib.sha256(key.encode()).hexdigest()[:16]}"
    return _FORBIDDEN_IN_KEY.sub("_", key)[: _MAX_KEY_LENGTH - len(digest)] + digest


def _read_settings() -> dict[str, Any]:
    path = os.environ.get("YR_CONFIG_PATH")
    address = os.environ.get("DS_WORKER_ADDR")
    if path:
        with open(path, encoding="utf-8") as f:
            settings: dict[str, Any] = json.load(f)
        if not settings.get("worker_addr"):
            raise ValueError(f"worker_addr is missing in {path}")
        return settings
    if address:
        return {"worker_addr": address}
    raise ValueError("neither YR_CONFIG_PATH nor DS_WORKER_ADDR is set")


def _connect(client: Any, timeout_s: float) -> None:
    """Wait for a worker that restarts, as a real rank does with the cache plug-in."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            client.init()
            return
        except RuntimeError as error:
            if time.monotonic() >= deadline or "RPC peer dead" not in str(error):
                raise
        time.sleep(_CONNECT_PERIOD_S)


class ExternalCache:
    """The client of one Worker. Raises RuntimeError or ValueError if the datasystem worker cannot be reached."""

    def __init__(self, options: VllmOptions, tp_rank: int) -> None:
        settings = _read_settings()
        from yr.datasystem import KVClient

        self._model = options.model
        self._tp_size = options.tensor_parallel_size
        self._tp_rank = tp_rank
        self._value = os.urandom(options.fake_block_bytes)
        host, _, port = settings["worker_addr"].rpartition(":")
        connect_ms = settings.get("connect_timeout_ms", 9000)
        request_ms = settings.get("request_timeout_ms", 0)
        self._client = KVClient(host, int(port), int(connect_ms), req_timeout_ms=int(request_ms))
        _connect(self._client, int(connect_ms) / 1000)
        self.connection_lost = False
        self._keep_buffers = options.fake_keep_read
        self._buffers: list[Any] = []
        """The buffers of the last read, which keep the datasystem's shared memory mapped while they exist."""
        self._save_queue: queue.SimpleQueue[list[str]] = queue.SimpleQueue()
        threading.Thread(target=self._save_blocks, daemon=True).start()

    def _list_keys(self, blocks: list[str]) -> Iterator[tuple[int, list[str]]]:
        """Yield the keys of this Worker in portions, each with the position of its first block."""
        for start in range(0, len(blocks), KEYS_PER_CALL):
            yield start, [build_key(self._model, self._tp_rank, b) for b in blocks[start : start + KEYS_PER_CALL]]

    def find(self, blocks: list[str]) -> int:
        """Return how many of the first blocks exist for all tensor-parallel ranks."""
        for start in range(0, len(blocks), KEYS_PER_CALL):
            part = blocks[start : start + KEYS_PER_CALL]
            keys = [build_key(self._model, rank, block) for block in part for rank in range(self._tp_size)]
            try:
                found = self._client.exist(keys)
            except Exception as error:
                cause = f"keys_count={len(keys)}, type={type(error).__name__}, error={error}"
                write_log_record("ERROR", f"Failed to check keys. {cause}. {_CHECK_NETWORK}")
                return 0
            if not all(found):
                return start + int(found.index(False)) // self._tp_size
        return len(blocks)

    def load(self, blocks: list[str]) -> int:
        """Read the blocks up to the first missing one, and return their count, or LOAD_STUCK without a connection."""
        if self.connection_lost:
            return LOAD_STUCK
        for start, keys in self._list_keys(blocks):
            try:
                values = self._client.get(keys)
                if self._keep_buffers:
                    self._buffers = self._client.get_read_only_buffers(keys)
            except Exception as error:
                self._log_failure("get", keys, error)
                return start
            missing = [at for at, value in enumerate(values) if value is None]
            if missing:
                text = f"Failed to get {len(missing)} keys out of {len(keys)}. Check key existence and memory state."
                write_log_record("ERROR", text)
                return start + missing[0]
        return len(blocks)

    def save(self, blocks: list[str]) -> None:
        """Save blocks in the background."""
        self._save_queue.put(blocks)

    def _save_blocks(self) -> None:
        while True:
            for _, keys in self._list_keys(self._save_queue.get()):
                try:
                    failed = self._client.mset(keys, [self._value] * len(keys))
                    if failed:
                        text = f"Failed to put {len(failed)} keys out of {len(keys)}. {_CHECK_NETWORK}"
                        write_log_record("ERROR", text)
                except Exception as error:
                    self._log_failure("put", keys, error)

    @staticmethod
    def _log_failure(action: str, keys: list[str], error: Exception) -> None:
        cause = f"type={type(error).__name__}, error={error}"
        text = f"Failed to {action} {len(keys)} keys out of {len(keys)}. {cause}. {_CHECK_NETWORK}"
        write_log_record("ERROR", text)
