"""The named keys that one process of the relay has received. It keeps them while the daemon is down."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Mapping

from yrnode.injected.middleware.cache_salts import derive_cache_id
from yrnode.relay.protocol.client_key import ClientKey, hash_key
from yrnode.relay.protocol.messages import NamedKeyEntry, NamedKeysUpdate


class ReceivedKeys:
    def __init__(self) -> None:
        self.digest = ""
        """Identifies the keys for the daemon, which sends them again only if it has others."""
        self.are_received = asyncio.Event()
        self._by_hash: Mapping[str, NamedKeyEntry] = {}
        self._sent_at = -math.inf

    def update(self, update: NamedKeysUpdate | None) -> None:
        """Replace the keys. An update that a later one has overtaken must not bring back a revoked key."""
        if update is not None and update["sent_at"] >= self._sent_at:
            self.digest = update["digest"]
            self._by_hash = update["by_hash"]
            self._sent_at = update["sent_at"]
            self.are_received.set()

    def revoke(self, hashes: Collection[str]) -> NamedKeysUpdate | None:
        """Remove these keys, and return the update that does so. Return None if no keys have been received."""
        if not self.are_received.is_set():
            return None
        kept = {key_hash: entry for key_hash, entry in self._by_hash.items() if key_hash not in hashes}
        # No daemon has this digest, so the next one sends its keys.
        update = NamedKeysUpdate(by_hash=kept, digest="", sent_at=time.monotonic())
        self.update(update)
        return update

    def identify(self, key: str) -> ClientKey | None:
        """Return the client with this key, or None if the key is unknown or revoked."""
        entry = self._by_hash.get(hash_key(key))
        if entry is None:
            return None
        return ClientKey(entry["name"], derive_cache_id(key), is_named=True, models=tuple(entry["models"]))
