"""Build the `ClusterState` from the events of a watch on the cluster's keys."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from dataclasses import replace
from hashlib import sha256
from typing import Any

from yrnode.model.cache_keys import decode_cache_keys
from yrnode.model.cluster import (
    ClusterState,
    Fence,
    InvalidValue,
    KnownNames,
    NodeRegistration,
    OperatorRequest,
    StoredRecord,
)
from yrnode.model.group import GroupRecord, PhaseReport
from yrnode.model.named_key import NamedKey
from yrnode.model.replacement import Replacements, Shutdown
from yrnode.model.revision import CurrentRevision, get_number
from yrnode.store.codec import InvalidValueError, NewerValueError, decode_as, decode_data_id
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import KeyEvent, KeyValue

log = logging.getLogger("yrnode.store")

MAX_REPORTED_VALUES = 100
"""If more keys have invalid values, the others are ignored without a line in the log."""
_KEY_HASH = re.compile("[0-9a-f]{64}")


def apply_events(
    state: ClusterState, events: Iterable[KeyEvent], keys: ClusterKeys, names: KnownNames
) -> ClusterState:
    """Return the cluster state after the events.

    A key with an invalid or newer value is absent. Parts that do not change stay the same objects, so that callers
    can detect a change by identity.
    """
    changes: dict[str, Any] = {}
    changed_reports: dict[str, dict[str, Any]] = {}

    def change(part: str) -> dict[str, Any]:
        """Copy a part once for all events: there may be hundreds."""
        if part not in changes:
            changes[part] = dict(getattr(state, part))
        return changes[part]  # type: ignore[no-any-return]

    for event in events:
        # Lower than before if etcd was replaced.
        changes["store_version"] = event.store_version
        parts = keys.parse_key(event.key)
        value = None
        previous = changes.get("invalid_values", state.invalid_values).get(event.key)
        if previous is not None:
            del change("invalid_values")[event.key]
        if event.key in changes.get("newer_values", state.newer_values):
            del change("newer_values")[event.key]
        if event.kv is not None:
            try:
                value = _decode_value(parts, event.kv, names)
            except NewerValueError as error:
                change("newer_values")[event.key] = str(error)
            except InvalidValueError as error:
                invalid = change("invalid_values")
                digest = sha256(event.kv.value).digest()
                # Until etcd has an ID, these keys may have an earlier format, which is about to be migrated.
                is_early = parts[0] in ("groups", "nodes") and not changes.get("etcd_data_id", state.etcd_data_id)
                is_new = previous is None or previous.digest != digest
                if len(invalid) < MAX_REPORTED_VALUES and is_new and not is_early:
                    log.warning("etcd key %.200s is ignored: %s", event.key, error)
                invalid[event.key] = InvalidValue(event.kv.mod_revision, digest)
        match parts:
            case ("data-id",):
                changes["etcd_data_id"] = value or ""
            case ("config",):
                changes["current_revision"] = value
            case ("replacements",):
                changes["replacements"] = value or Replacements()
            case ("cache-keys",):
                changes["cache_keys"] = value
                changes["cache_keys_revision"] = event.kv.mod_revision if event.kv else 0
            case ("groups", group, "record"):
                _set_or_remove(change("records"), group, value)
            case ("groups", group, "phases", node):
                if group not in changed_reports:
                    changed_reports[group] = change("reports_by_group")[group] = dict(state.phase_reports(group))
                _set_or_remove(changed_reports[group], node, value)
            case ("named-keys", key_hash):
                _set_or_remove(change("named_keys"), key_hash, value)
            case (("fences" | "nodes" | "requests" | "shutdowns") as part, name):
                _set_or_remove(change("operator_requests" if part == "requests" else part), name, value)
    return replace(state, **changes)


def _decode_value(parts: tuple[str, ...], kv: KeyValue, names: KnownNames) -> Any:
    """Decode the value of a key. Return None if the key is not a part of the cluster state."""
    match parts:
        case ("data-id",):
            return decode_data_id(kv.value)
        case ("config",):
            current = replace(decode_as(CurrentRevision, kv.value), mod_revision=kv.mod_revision)
            if not get_number(current.id):
                raise InvalidValueError("id: not the ID of a revision")
            return current
        case ("replacements",):
            return replace(decode_as(Replacements, kv.value), mod_revision=kv.mod_revision)
        case ("cache-keys",):
            if (keys := decode_cache_keys(kv.value)) is None:
                raise InvalidValueError("not a pair of access keys")
            return keys
        case ("named-keys", key_hash):
            if not _KEY_HASH.fullmatch(key_hash):
                raise InvalidValueError("not the hash of an API key")
            return decode_as(NamedKey, kv.value)
        case ("shutdowns", _):
            return decode_as(Shutdown, kv.value)
        case ("groups", _, "record"):
            return StoredRecord(decode_as(GroupRecord, kv.value), kv.mod_revision)
        case ("groups", _, "phases", _):
            return decode_as(PhaseReport, kv.value)
        case ("requests", target):
            if target not in names.targets:
                raise InvalidValueError("the cluster file has no such group, node or component")
            return replace(decode_as(OperatorRequest, kv.value), mod_revision=kv.mod_revision)
        case ("fences", _):
            return replace(decode_as(Fence, kv.value), mod_revision=kv.mod_revision)
        case ("nodes", node):
            if node not in names.nodes:
                raise InvalidValueError("the cluster file has no such node")
            return decode_as(NodeRegistration, kv.value)
    return None


def _set_or_remove(part: dict[str, Any], name: str, value: Any) -> None:
    if value is None:
        part.pop(name, None)
    else:
        part[name] = value
