"""A store without etcd."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

from yrnode.store.operations import KeyValue


class FakeStore:
    """Returns one value for every key, or raises an error."""

    def __init__(self, value: bytes | None = None, error: Exception | None = None) -> None:
        self.value = value
        self.error = error
        self.revision = 1
        self.last_key = ""
        self.value_reads = 0

    async def get(self, key: str, *, keys_only: bool = False) -> KeyValue | None:
        self.last_key = key
        if self.error:
            raise self.error
        self.value_reads += not keys_only
        if self.value is None:
            return None
        return KeyValue(key, b"" if keys_only else self.value, 1, self.revision, self.revision)

    async def put(self, key: str, value: bytes) -> int:
        return 1


def create_store(*items: tuple[str, bytes]) -> Mock:
    """It has only these keys, written in this order."""
    stored = {key: KeyValue(key, value, at, at, 1) for at, (key, value) in enumerate(items, 1)}
    return Mock(get=AsyncMock(side_effect=lambda key, **_: stored.get(key)))
