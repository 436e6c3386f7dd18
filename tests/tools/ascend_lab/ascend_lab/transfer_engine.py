"""Takes the place of Mooncake's engine. It copies blocks only if they have a content."""

import ctypes
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from ascend_lab import faults


class TransferEngine:
    """Like the real one, it reads the memory of prefill's worker, whether or not that still holds the blocks."""

    copies_blocks = False  # Set by the worker.
    on_register: Callable[[int, int], int] | None = None  # Set by Mooncake's store, which has an engine of its own.

    def register_memory(self, address: int, size: int, *args: Any, **kwargs: Any) -> int:
        return TransferEngine.on_register(address, size) if TransferEngine.on_register else 0

    def get_rpc_port(self) -> int:
        """The connector only passes it on to the reader, which needs the process."""
        return os.getpid() if self.copies_blocks else 0

    def batch_transfer_sync_read(self, peer: str, targets: list[int], sources: list[int], sizes: list[int]) -> int:
        if faults.reach("transfer"):
            return -1
        if not self.copies_blocks:
            return 0
        if not _copy_from_worker(int(peer.rpartition(":")[2]), targets, sources, sizes):
            return -1
        # The connectors give their engine only addresses. MooncakeConnectorV2 may read several requests at once.
        request = sys._getframe(1).f_locals.get("remote_request_id")
        if request and _get_release_file(request).exists():
            print(f"The blocks of {request} were freed during their transfer", flush=True)
        return 0

    def batch_transfer_sync_write(self, peer: str, sources: list[int], targets: list[int], sizes: list[int]) -> int:
        if faults.reach("transfer"):
            return -1
        is_done = not self.copies_blocks or _copy_to_worker(int(peer.rpartition(":")[2]), targets, sources, sizes)
        return 0 if is_done else -1

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **kwargs: 0


def record_releases(requests: Iterable[str], worker: int, workers: int) -> None:
    """Record the requests whose blocks a worker's connector returns. The scheduler frees them after the last one."""
    for request in requests:
        reports = [_get_release_file(f"{request}.{each}") for each in range(workers)]
        reports[worker].touch()
        if all(report.exists() for report in reports):
            _get_release_file(request).touch()


def _get_release_file(request: str) -> Path:
    return Path(os.environ["ASCEND_LAB_FAULTS"], f"released-{request}")


def _copy_from_worker(pid: int, targets: list[int], sources: list[int], sizes: list[int]) -> bool:
    """Return False if the worker has ended."""
    try:
        with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
            for target, source, size in zip(targets, sources, sizes, strict=True):
                memory.seek(source)
                if memory.readinto((ctypes.c_char * size).from_address(target)) != size:
                    return False
    except OSError:
        return False
    return True


def _copy_to_worker(pid: int, targets: list[int], sources: list[int], sizes: list[int]) -> bool:
    """Return False if the worker has ended."""
    try:
        with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
            for target, source, size in zip(targets, sources, sizes, strict=True):
                memory.seek(target)
                if memory.write(ctypes.string_at(source, size)) != size:
                    return False
    except OSError:
        return False
    return True
