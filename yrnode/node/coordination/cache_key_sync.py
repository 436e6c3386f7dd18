"""Create the access keys of the cache, and keep them equal in etcd and on this node."""

from __future__ import annotations

import contextlib
import logging
import secrets
import time
from pathlib import Path

from yrnode.model.cache_keys import CacheKeys
from yrnode.node.state import NodeState
from yrnode.policy.components.cache_keys import choose_cluster_keys, needs_cluster_keys
from yrnode.store.cache_keys import CACHE_KEYS_FILE, load_cache_keys, save_cache_keys
from yrnode.store.errors import StoreError
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import Put, mod_is
from yrnode.util.failure_counts import FAILURES
from yrnode.util.threads import Lane

log = logging.getLogger("yrnode.node")

PERIOD_S = 0.5
RESTORE_DELAY_S = 3 * PERIOD_S
"""How long a node without keys lets the others restore theirs, before it creates a pair."""


class CacheKeySync:
    """Owns `NodeState.cache_keys`. Its creation reads a file."""

    def __init__(self, state: NodeState, store: Store, keys: ClusterKeys, state_dir: Path) -> None:
        self._state = state
        self._store = store
        self._key = keys.cache_keys
        self._state_dir = state_dir
        self._lane = Lane()
        self._saved = state.cache_keys = load_cache_keys(state_dir)
        self._missing_since: float | None = None

    def is_needed(self) -> bool:
        own = self._state.cache_keys
        if own is None and needs_cluster_keys(self._state.components):
            return True
        return own != self._state.cluster.cache_keys or own != self._saved

    async def synchronize(self) -> None:
        state = self._state
        stored = state.cluster.cache_keys
        if state.cluster_synced:
            chosen = choose_cluster_keys(state.cache_keys, stored, state.components) or self._create_keys()
            if chosen is not None and chosen != stored:
                await self._store_keys(chosen)
            elif chosen != state.cache_keys:
                # A new pair is used only once it was read back, so nodes that start together get the same one.
                log.info("this node has received the access keys of the cache")
                state.cache_keys = chosen
        else:
            self._missing_since = None
        if state.cache_keys is not None and state.cache_keys != self._saved:
            await self._save_keys(state.cache_keys)

    def _create_keys(self) -> CacheKeys | None:
        """Return a new pair if this node's worker needs one, and no other node has restored one in time."""
        state = self._state
        if state.revisions.is_provisional or not needs_cluster_keys(state.components):
            return None
        now = time.monotonic()
        self._missing_since = self._missing_since or now
        if len(state.cluster_nodes) > 1 and now - self._missing_since < RESTORE_DELAY_S:
            return None
        created_at = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        return CacheKeys(f"{created_at}-{secrets.token_hex(8)}", secrets.token_hex(32))

    async def _store_keys(self, keys: CacheKeys) -> None:
        """Write the keys, unless another node has changed the value meanwhile."""
        unchanged = mod_is(self._key, self._state.cluster.cache_keys_revision)
        with contextlib.suppress(StoreError), FAILURES.attempt("store the access keys of the cache", StoreError):
            await self._store.txn([unchanged], [Put(self._key, keys.encode())])

    async def _save_keys(self, keys: CacheKeys) -> None:
        with contextlib.suppress(OSError), FAILURES.attempt(f"save {self._state_dir / CACHE_KEYS_FILE}", OSError):
            await self._lane.run(save_cache_keys, self._state_dir, keys)
            self._saved = keys
