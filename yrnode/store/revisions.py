"""The revisions of the cluster file in etcd. Every method may raise a StoreError."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from yrnode.model.cluster import ClusterState
from yrnode.model.revision import CurrentRevision, Revision, get_number
from yrnode.store import codec
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import Delete, KeyValue, Put, mod_is

KEPT_REVISIONS = 20
"""Apart from those that are in use."""


@dataclass(frozen=True)
class RevisionStore:
    store: Store
    keys: ClusterKeys

    async def read_revision(self, revision_id: str) -> Revision | None:
        return self._decode(await self.store.get(self.keys.revisions + revision_id))

    async def list_revisions(self) -> list[Revision]:
        return list(filter(None, map(self._decode, (await self.store.list(self.keys.revisions)).items)))

    def _decode(self, kv: KeyValue | None) -> Revision | None:
        """Decode a stored revision. A text that does not match the hash in its key counts as absent."""
        revision = codec.decode_if_valid(Revision, kv)
        return revision if kv and revision and self.keys.revisions + revision.id == kv.key else None

    async def restore_text(self, revision: Revision) -> None:
        """Write the text unless etcd has it. Otherwise add the digests of keys that etcd lacks."""
        key = self.keys.revisions + revision.id
        kv = await self.store.get(key)
        if kv is not None and codec.is_newer(Revision, kv.value):
            return
        stored = self._decode(kv)
        complete = stored.add_key_digests(revision.key_digests) if stored else revision
        if complete != stored:
            await self.store.put(key, codec.encode(complete))

    async def read_current(self) -> str:
        """Return the ID, or an empty string."""
        current = codec.decode_if_valid(CurrentRevision, await self.store.get(self.keys.current_revision))
        return current.id if current else ""

    async def make_current(
        self, revision: Revision, seen: ClusterState, *, with_text: bool = True, with_key: bool = False
    ) -> bool:
        """Return False if the current revision is no longer the one in `seen`. `with_key`: the generated one."""
        key = self.keys.current_revision
        known = seen.current_revision or seen.invalid_values.get(key)
        current = CurrentRevision(
            revision.id,
            revision.applied_by,
            revision.applied_at,
            guards_entry=revision.guards_entry,
            hash_seeds=revision.hash_seeds,
            is_secured=revision.is_secured,
            is_filtered=revision.is_filtered,
            key_digests=revision.key_digests or {},
            generated_key=revision.generated_key if with_key and not with_text else "",
        )
        operations = [Put(key, codec.encode(current))]
        operations += [Put(self.keys.revisions + revision.id, codec.encode(revision))] if with_text else []
        return (await self.store.txn([mod_is(key, known.mod_revision if known else 0)], operations)).succeeded

    async def write_acceptance(self, node: str, revision_id: str) -> None:
        await self.store.put(self.keys.acceptances + node, revision_id.encode())

    async def list_acceptances(self) -> dict[str, str]:
        """Return for each node the last revision that it has accepted without findings.

        Its registration may be older.
        """
        prefix = self.keys.acceptances
        return {
            kv.key.removeprefix(prefix): kv.value.decode(errors="replace")
            for kv in (await self.store.list(prefix)).items
        }

    async def remove_old_revisions(self, needed: Collection[str]) -> None:
        for revision_id in list_old_revisions((revision.id for revision in await self.list_revisions()), needed):
            await self.store.txn([], [Delete(self.keys.revisions + revision_id)])


def list_old_revisions(known: Iterable[str], needed: Collection[str]) -> list[str]:
    return [revision for revision in sorted(known, key=get_number)[:-KEPT_REVISIONS] if revision not in needed]
