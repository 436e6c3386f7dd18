"""The shared history of the availability in etcd. Every method may raise a StoreError."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.availability import History
from yrnode.store import codec
from yrnode.store.etcd import Store
from yrnode.store.operations import Put, mod_is


@dataclass(frozen=True)
class StoredHistory:
    """An absent or invalid value is an empty history. `is_newer`: only a later version can read it."""

    history: History = History()  # noqa: RUF009  it is frozen
    mod_revision: int = 0
    size: int = 0
    is_newer: bool = False


@dataclass(frozen=True)
class HistoryStore:
    store: Store
    key: str

    async def read_history(self, known: StoredHistory) -> StoredHistory:
        """Return `known` itself if the key is unchanged. Its value is not transferred then."""
        kv = await self.store.get(self.key, keys_only=True)
        if (kv.mod_revision if kv else 0) == known.mod_revision:
            return known
        if (kv := await self.store.get(self.key)) is None:
            return StoredHistory()
        try:
            return StoredHistory(codec.decode_as(History, kv.value), kv.mod_revision, len(kv.value))
        except codec.InvalidValueError as e:
            return StoredHistory(mod_revision=kv.mod_revision, is_newer=isinstance(e, codec.NewerValueError))

    async def replace_history(self, known: StoredHistory, history: History) -> StoredHistory | None:
        """Return None if another node has written it since it was read."""
        value = codec.encode(history)
        result = await self.store.txn([mod_is(self.key, known.mod_revision)], [Put(self.key, value)])
        return StoredHistory(history, result.store_version, len(value)) if result.succeeded else None
