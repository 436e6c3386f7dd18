"""Connects vllm-ascend's backend to Mooncake's real store, over TCP. ASCEND_LAB_MOONCAKE is the package's folder."""

import importlib
import os
import sys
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


def install() -> None:
    """Import the real `mooncake.store`. The package's other modules remain for the lab to replace."""
    sys.path.append(os.path.dirname(os.environ["ASCEND_LAB_MOONCAKE"]))
    store = importlib.import_module("mooncake.store")
    sys.path.pop()
    TcpStore.real_class = store.MooncakeDistributedStore
    store.MooncakeDistributedStore = TcpStore


class TcpStore:
    """The backend accepts only the protocol `ascend`, and gives its memory to the lab's transfer engine."""

    real_class: type

    def __init__(self) -> None:
        self._store = self.real_class()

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
