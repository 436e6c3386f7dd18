"""`yrnode keys revoke` on a node whose daemon is down: the command writes to the disk, the relay and etcd."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonLocation
from yrnode.cli.running_config import RunningConfig
from yrnode.config.cluster import Cluster
from yrnode.model.cluster import ClusterState, KnownNames
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.named_key import NamedKey, NamedKeys, mark_revoked, normalize_name, select_news
from yrnode.node.key_files import KeyFiles
from yrnode.node.key_sync import MAX_PUTS
from yrnode.node.operator import named_keys
from yrnode.node.revisions.revision_sync import is_etcd_trusted
from yrnode.process.lock import LOCK_FILE, lock_node
from yrnode.relay.protocol.instances import list_instance_sockets
from yrnode.relay.protocol.messages import REVOKED_ANSWER, REVOKED_KEYS_PREFIX
from yrnode.store import codec
from yrnode.store.cluster import apply_events
from yrnode.store.connect import connect
from yrnode.store.errors import StoreError
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import KeyEvent, Put
from yrnode.util.operator_name import describe_own_user

if TYPE_CHECKING:
    from yrnode.interface.keys import RevokedKeyJson

TIMEOUT_S = 3.0
POLL_S = 0.25


def revoke_locally(running: RunningConfig, typed: str) -> RevokedKeyJson | None:
    """Revoke the keys with this name. Return None if a daemon runs, and must do that. Raises UsageError."""
    location = running.location
    cluster = running.cluster
    files = KeyFiles(location.state_dir, location.run_dir)
    _require_own_state(location)
    stored = asyncio.run(_exchange_with_etcd(cluster, {}))
    try:
        lock = lock_node(location.state_dir)
    except UsageError:
        return None
    # A daemon cannot start while the lock is held, so nothing in here waits for another process.
    with lock:
        known = files.load() or NamedKeys()
        known = known.merge(known.select_accepted(stored.named_keys if stored else {}, is_etcd_trusted(cluster)))
        if files.damaged and not known.by_hash:
            raise CommandFailed(f"keys revoke: {next(iter(files.damaged))} is unreadable; restore it from a backup")
        found = named_keys.find_keys(known, normalize_name(typed), has_etcd=bool(stored) or cluster.has_one_node)
        revoked = mark_revoked(found, describe_own_user(location.node), time.time())
        known = known.merge(revoked)
        save_error = _save_keys(files, known, location)
    own = {key_hash: known.by_hash[key_hash] for key_hash in found}
    relay_error = _send_to_relay(location.run_dir, own)
    stored = stored and _publish_revocations(cluster, location.node, own, known)
    unconfirmed = _find_other_gaps(cluster, location.node, stored, known)
    if own_gap := relay_error or (save_error and named_keys.explain_unsaved(location.node)):
        unconfirmed[location.node] = own_gap
    return {
        "name": next(iter((revoked or found).values())).name,
        "in_etcd": stored is not None and not select_news(own, stored.named_keys),
        "confirmed": [node for node in _list_relay_nodes(cluster, stored) if node not in unconfirmed],
        "unconfirmed": unconfirmed,
        "warnings": [named_keys.describe_save_error(location.node, save_error)] if save_error else [],
        "already_revoked": not revoked,
    }


def _require_own_state(location: DaemonLocation) -> None:
    """Raise CommandFailed unless a daemon has run here, and this user can change its files."""
    try:
        (location.state_dir / LOCK_FILE).open("r+b").close()
    except FileNotFoundError:
        raise CommandFailed(f"keys revoke: yrnode has never run on {location.node}; use another node") from None
    except PermissionError:
        raise CommandFailed(f"{location.state_dir} is for root and the daemon's own user; use sudo") from None
    except OSError as e:
        raise CommandFailed(f"keys revoke: {location.state_dir}: {e.strerror}; nothing was changed") from None


def _save_keys(files: KeyFiles, keys: NamedKeys, location: DaemonLocation) -> str:
    """Return why the keys are not saved, or an empty string."""
    try:
        files.write(keys)
    except OSError as e:
        return e.strerror or str(e)
    finally:
        # The daemon may have another user than this command, and must read the files.
        owner = (location.state_dir / LOCK_FILE).stat()
        for path in files.paths:
            with contextlib.suppress(OSError):
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    return ""


def _send_to_relay(run_dir: Path, hashes: Collection[str]) -> str:
    """Send the revocations to this node's relay. Return why a process has not confirmed, or an empty string."""
    message = REVOKED_KEYS_PREFIX + json.dumps(list(hashes)).encode() + b"\n"
    instances = (sockets for name in (ROUTER, RELAY) for sockets in list_instance_sockets(run_dir / name).values())
    errors = [_send_to_process(path, message) for sockets in instances for path in sockets]
    return next((f"{error}; start yrnode on this node" for error in errors if error), "")


def _send_to_process(path: Path, message: bytes) -> str:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        try:
            connection.connect(str(path))
            connection.sendall(message)
            with connection.makefile("rb") as response:
                return "" if response.readline() == REVOKED_ANSWER else "it takes a revocation only from its daemon"
        except (ConnectionRefusedError, FileNotFoundError):
            # The process has ended.
            return ""
        except OSError as e:
            return f"it does not respond ({e.strerror or e})"


def _publish_revocations(
    cluster: Cluster, own_node: str, revoked: Mapping[str, NamedKey], known: NamedKeys
) -> ClusterState | None:
    """Write to etcd, and wait for the relays of the present nodes. Return etcd's content, or None without etcd."""
    deadline = time.monotonic() + named_keys.CONFIRM_TIMEOUT_S
    while stored := asyncio.run(_exchange_with_etcd(cluster, revoked)):
        is_settled = _find_other_gaps(cluster, own_node, stored, known).keys().isdisjoint(stored.nodes)
        if (is_settled and not select_news(revoked, stored.named_keys)) or time.monotonic() >= deadline:
            break
        time.sleep(POLL_S)
    return stored


async def _exchange_with_etcd(cluster: Cluster, revoked: Mapping[str, NamedKey]) -> ClusterState | None:
    """Read the cluster's state, and then write the revocations that it lacks. Return None if etcd fails."""
    keys = ClusterKeys(cluster.cluster)
    with contextlib.suppress(StoreError, UsageError):
        store = connect(cluster, timeout_s=TIMEOUT_S)
        try:
            listings = [await store.list(prefix) for prefix in (keys.named_keys, keys.nodes, keys.fences)]
            events = (KeyEvent(kv.key, listing.store_version, kv) for listing in listings for kv in listing.items)
            stored = apply_events(ClusterState(), events, keys, KnownNames(frozenset(cluster.nodes)))
            news = select_news(revoked, stored.named_keys).items()
            if puts := [Put(keys.named_keys + key_hash, codec.encode(key)) for key_hash, key in news]:
                await store.txn([], puts[:MAX_PUTS])
            return stored
        finally:
            await store.close()
    return None


def _list_relay_nodes(cluster: Cluster, stored: ClusterState | None) -> list[str]:
    return named_keys.list_relay_nodes(cluster, stored.fences if stored else ())


def _find_other_gaps(
    cluster: Cluster, own_node: str, stored: ClusterState | None, known: NamedKeys
) -> dict[str, str]:
    """Return by node why the relay of another node is not known to have the present keys."""
    digest = known.merge(stored.named_keys).digest if stored else ""
    confirmed = [name for name, node in stored.nodes.items() if node.relay_keys == digest] if stored else []
    nodes = (node for node in _list_relay_nodes(cluster, stored) if node not in (own_node, *confirmed))
    return {node: named_keys.explain_other_relay(node, stored) for node in nodes}
