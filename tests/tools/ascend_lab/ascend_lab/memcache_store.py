"""Takes the place of memcache's client, whose memory needs a device. ASCEND_LAB_MEMCACHE is the pool's directory.

All objects are in one file, and an address in the pool is an offset there. A published key has a file with its place.
"""

import ctypes
import fcntl
import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ascend_lab import faults

_ERROR = -1
_TO_DEVICE = 1


@dataclass(frozen=True)
class KeyInfo:
    address: int = 0
    length: int = 0

    def size(self) -> int:
        return self.length

    def gva_list(self) -> list[int]:
        return [self.address] if self.length else []


class FileStore:
    def init(self, *args: Any, **kwargs: Any) -> int:
        self._directory = Path(os.environ["ASCEND_LAB_MEMCACHE"])
        self._memory = os.open(self._directory / "memory", os.O_RDWR | os.O_CREAT)
        self._unpublished: dict[str, KeyInfo] = {}
        return 0

    def register_buffer(self, *args: Any) -> int:
        return 0

    close = batch_remove_lease = register_buffer

    def batch_get_key_info(self, keys: list[str], *args: Any, **kwargs: Any) -> list[KeyInfo]:
        paths = map(self._locate, keys)
        return [KeyInfo(*map(int, path.read_text().split())) if path.exists() else KeyInfo() for path in paths]

    def batch_is_exist(self, keys: list[str]) -> list[int]:
        return [int(self._locate(key).exists()) for key in keys]

    def batch_add_lease(self, keys: list[str], *args: Any) -> list[int]:
        is_lost = faults.reach("pool-lease")
        return [_ERROR if is_lost or not is_found else 0 for is_found in self.batch_is_exist(keys)]

    def batch_alloc(self, keys: list[str], sizes: list[int], *args: Any) -> list[int]:
        fcntl.flock(self._memory, fcntl.LOCK_EX)
        # No object has the address 0.
        end = max(os.fstat(self._memory).st_size, 1)
        for key, size in zip(keys, sizes, strict=True):
            self._unpublished[key] = KeyInfo(end, size)
            end += size
        os.ftruncate(self._memory, end)
        fcntl.flock(self._memory, fcntl.LOCK_UN)
        return [self._unpublished[key].address for key in keys]

    def batch_write_finish(self, keys: list[str], results: list[int]) -> list[int]:
        for key, result in zip(keys, results, strict=True):
            place = self._unpublished.pop(key, None)
            if place and result == 0:
                draft = self._directory / f"draft-{os.getpid()}"
                draft.write_text(f"{place.address} {place.length}")
                draft.rename(self._locate(key))
        return [0] * len(keys)

    def batch_copy(self, places: Any, addresses: Any, sizes: Any, direction: int, *args: Any) -> int:
        if direction == _TO_DEVICE and faults.reach("pool-load"):
            return _ERROR
        copy = os.preadv if direction == _TO_DEVICE else os.pwritev
        for place, address, size in zip(places, addresses, sizes, strict=True):
            copy(self._memory, [(ctypes.c_char * int(size)).from_address(int(address))], int(place))
        return 0

    def batch_put_from_layers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], direction: int, *args: Any
    ) -> list[int]:
        places = self.batch_alloc(keys, list(map(sum, sizes)))
        return self.batch_write_finish(keys, self._copy_objects(places, addresses, sizes, direction))

    def batch_get_into_layers(
        self, keys: list[str], addresses: list[list[int]], sizes: list[list[int]], direction: int
    ) -> list[int]:
        places = [info.address for info in self.batch_get_key_info(keys)]
        return self._copy_objects(places, addresses, sizes, direction)

    def _copy_objects(
        self, places: list[int], addresses: list[list[int]], sizes: list[list[int]], direction: int
    ) -> list[int]:
        codes = []
        for place, own_addresses, own_sizes in zip(places, addresses, sizes, strict=True):
            parts = [place + sum(own_sizes[:at]) for at in range(len(own_sizes))]
            codes.append(self.batch_copy(parts, own_addresses, own_sizes, direction) if place else _ERROR)
        return codes

    def _locate(self, key: str) -> Path:
        return self._directory / hashlib.sha256(key.encode()).hexdigest()
