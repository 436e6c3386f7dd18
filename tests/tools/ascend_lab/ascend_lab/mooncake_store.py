"""Connects vllm-ascend's backend to Mooncake's real store, over TCP. ASCEND_LAB_MOONCAKE is the package's folder."""

import functools
import importlib.util
import os
from types import ModuleType
from typing import Any

from ascend_lab import faults
from ascend_lab.transfer_engine import TransferEngine

_SETTINGS = (
    "local_hostname",
    "metadata_server",
    "global_segment_size",
    "local_buffer_size",
    "protocol",
    "rdma_devices",
    "master_server_addr",
)
"""The arguments of `setup`, in their order."""
_TRANSFER_FAILED = -800


@functools.cache
def _import_real_store() -> ModuleType:
    spec = importlib.util.spec_from_file_location("store", f"{os.environ['ASCEND_LAB_MOONCAKE']}/store.so")
    return importlib.util.module_from_spec(spec)


def create_replicate_config() -> Any:
    return _import_real_store().ReplicateConfig()


class TcpStore:
    """The backend accepts only the protocol `ascend`, and gives its memory to the lab's transfer engine."""

    def __init__(self) -> None:
        self._store = _import_real_store().MooncakeDistributedStore()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def setup(self, *args: Any, **kwargs: Any) -> int:
        given = dict(zip(_SETTINGS, args, strict=False)) | kwargs
        settings = {name: given[name] for name in _SETTINGS}
        host, _, _ = given["local_hostname"].partition(":")
        TransferEngine.on_register = self._store.register_buffer
        return self._store.setup(**settings | {"local_hostname": host, "protocol": "tcp"})

    def batch_get_into_multi_buffers(self, keys: list[str], *args: Any) -> list[int]:
        if faults.reach("pool-load"):
            return [_TRANSFER_FAILED] * len(keys)
        return self._store.batch_get_into_multi_buffers(keys, *args)
