"""Migrate the cluster's keys in etcd from format 1 to 2. Any node may do it, also several at the same time.

No node acts on the cluster state or writes to it while `data-id` is missing. So that key completes the migration: it
is written last, with the ID that format 1 had, and in the transaction that deletes the old keys. Usually this is the
only transaction.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from yrnode.compat.migration import records
from yrnode.model.cluster import OperatorRequest, is_later
from yrnode.model.json_text import parse_object
from yrnode.store import codec
from yrnode.store.errors import StoreRejected
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import Delete, KeyValue, Listing, Op, Put, absent, not_put_since

log = logging.getLogger("yrnode.migration")

MAX_OPERATIONS = 64
"""The limit for one transaction. etcd accepts 128 operations, and 1.5 MB."""
_ID_KEY = "store"
_REQUESTS = "intents/"
_FENCES = "fenced/"


async def migrate_etcd(store: Store, keys: ClusterKeys) -> str:
    """Return why no node may use the cluster's keys yet, or an empty string. StoreError if etcd is unavailable, or
    rejects the migration."""
    has_new_id = await store.get(keys.etcd_data_id, keys_only=True) is not None
    if has_new_id and await store.get(keys.root + _ID_KEY, keys_only=True) is None:
        return ""
    while True:
        listing = await store.list(keys.root)
        values = {kv.key: kv for kv in listing.items}
        old_nodes = _list_old_nodes(listing, keys)
        if keys.etcd_data_id in values:
            # The old keys are outdated: they are from before release 750b868, or from a node that was upgraded late.
            if keys.root + _ID_KEY in values and not old_nodes:
                with contextlib.suppress(StoreRejected):
                    await store.txn([], _list_deletions(keys))
            return ""
        if old_nodes:
            problem = f"an older yrnode (format 1) runs on {', '.join(old_nodes)}"
            return f"{problem}; etcd is migrated, and this node starts, when it is stopped or upgraded there"
        if not await _write_next_part(store, keys, listing):
            return ""


async def _write_next_part(store: Store, keys: ClusterKeys, listing: Listing) -> bool:
    """Return whether there was anything to write. It is not written if a key has changed since the listing."""
    values = {kv.key: kv for kv in listing.items}
    operations: list[Op] = list(_convert_values(values, keys))
    id_key = keys.root + _ID_KEY
    old_prefixes = (keys.root + _REQUESTS, keys.root + _FENCES)
    is_last = len(operations) <= MAX_OPERATIONS
    if not is_last:
        operations = operations[:MAX_OPERATIONS]
    elif id_key in values or any(key.startswith(old_prefixes) for key in values):
        operations += _list_deletions(keys)
        # Without a valid ID, etcd gets a new one as it does when it is empty.
        with contextlib.suppress(KeyError, codec.InvalidValueError):
            operations.append(Put(keys.etcd_data_id, codec.decode_data_id(values[id_key].value).encode()))
    if not operations:
        return False
    prefixes = (keys.groups, keys.operator_requests, *old_prefixes)
    unchanged = [not_put_since(prefix, listing.store_version) for prefix in prefixes]
    result = await store.txn([absent(keys.etcd_data_id), *unchanged], operations)
    if result.succeeded and is_last:
        log.info("the cluster's keys in etcd were migrated to format 2")
    return True


def _list_old_nodes(listing: Listing, keys: ClusterKeys) -> list[str]:
    registrations = (kv for kv in listing.items if kv.key.startswith(keys.nodes) and kv.lease)
    return [kv.key.removeprefix(keys.nodes) for kv in registrations if _is_old_registration(kv)]


def _is_old_registration(kv: KeyValue) -> bool:
    fields = parse_object(kv.value)
    return "instance" in fields and "daemon_id" not in fields


def _list_deletions(keys: ClusterKeys) -> list[Op]:
    """Return the deletions of the old keys. The phases of format 1 need none: they have expired with their leases."""
    return [Delete(keys.root + _ID_KEY), *(Delete(keys.root + old, prefix=True) for old in (_REQUESTS, _FENCES))]


def _convert_values(values: Mapping[str, KeyValue], keys: ClusterKeys) -> Iterator[Put]:
    """Yield the values that are still missing. Group records are last, because they replace the old ones."""
    for target, request in _convert_all(values, keys.root + _REQUESTS, records.convert_request):
        stored = codec.decode_if_valid(OperatorRequest, values.get(keys.operator_requests + target))
        if stored is None or is_later(request.seq, stored.seq):
            yield Put(keys.operator_requests + target, codec.encode(request))
    for node, fence in _convert_all(values, keys.root + _FENCES, records.convert_fence):
        if keys.fences + node not in values:
            yield Put(keys.fences + node, codec.encode(fence))
    old_records = {key: kv for key, kv in values.items() if "stage" in parse_object(kv.value)}
    for name, record in _convert_all(old_records, keys.groups, records.convert_group_record):
        yield Put(keys.groups + name, codec.encode(record))


def _convert_all(
    values: Mapping[str, KeyValue], prefix: str, convert: Callable[[Any], Any]
) -> Iterator[tuple[str, Any]]:
    """Yield the rest of each key with this prefix, and its converted value."""
    for key, kv in values.items():
        if key.startswith(prefix):
            try:
                yield key.removeprefix(prefix), convert(_parse_value(kv))
            except records.DAMAGE as e:
                log.warning("etcd key %.200s is damaged, and was not migrated: %r", key, e)


def _parse_value(kv: KeyValue) -> dict[str, object]:
    if fields := parse_object(kv.value):
        return fields
    raise ValueError("not a JSON object")
