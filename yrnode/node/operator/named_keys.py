"""Add, revoke and list named keys, and find out which relays have the result."""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated

from yrnode.config.cluster import Cluster
from yrnode.config.routed_groups import list_answering_groups
from yrnode.config.served_models import list_request_names
from yrnode.interface.doc import Doc
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import CONFIG, EventType
from yrnode.model.identity import Requester
from yrnode.model.limits import Name
from yrnode.model.message import Message
from yrnode.model.named_key import (
    MAX_NAME_LENGTH,
    MAX_VALID_KEYS,
    NamedKey,
    NamedKeys,
    mark_revoked,
    normalize_name,
    select_news,
    validate_name,
)
from yrnode.model.revision import name_revision
from yrnode.model.rollout_target import GENERATED_KEY_SETTING
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.node.key_sync import KeySync
from yrnode.node.operator.api_keys import explain_open_router, hash_client_keys, list_open_groups
from yrnode.node.operator.apply import ApplyRequest, apply_revision
from yrnode.node.revisions.file_keys import collect_file_keys
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.policy.revisions.current import find_change_blocker
from yrnode.programs.router.preflight_entry import may_have_client_key
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.relay.protocol.client_key import FILE_KEY_PREFIX, NAMED_KEY_PREFIX, hash_key
from yrnode.relay.protocol.messages import ANY_MODEL
from yrnode.store.errors import StoreError, StoreUnavailable

if TYPE_CHECKING:
    from yrnode.interface.keys import (
        AddedKeyJson,
        KeyChangeJson,
        KeyListJson,
        KeyPlanJson,
        NamedKeyJson,
        RevokedKeyJson,
    )

CONFIRM_TIMEOUT_S = 5.0
WRITE_TIMEOUT_S = 30.0
"""How long an `add` competes with others for its turn in etcd."""
POLL_S = 0.05
MAX_MODELS = 32


@dataclass(frozen=True)
class AddKeyRequest:
    name: Annotated[str, Doc("the name of the new key")]
    models: Annotated[tuple[Name, ...], Doc("the models to which the key is limited")] = ()
    may_close: Annotated[bool, Doc("give ranks without a key a generated one; else only return that plan")] = False


@dataclass(frozen=True)
class RevokeKeyRequest:
    name: Annotated[str, Doc("the name of the key, or the key itself")]


@dataclass(frozen=True)
class ListKeysRequest:
    with_revoked: Annotated[bool, Doc("also list the revoked keys")] = False


@dataclass(frozen=True)
class KeyCommands:
    """The requests of `yrnode keys`. UsageError and RequestRejected mean that no key was changed."""

    sync: KeySync
    revisions: RevisionSync

    async def add_key(self, request: AddKeyRequest, requester: Requester) -> AddedKeyJson | KeyPlanJson:
        """Add a key. For a cluster without any, return only the plan, unless the request may close it."""
        name = normalize_name(request.name)
        models = tuple(dict.fromkeys(request.models))
        if NAMED_KEY_PREFIX in name:
            raise UsageError("keys add: this is a key; give a name such as team-a, and yrnode creates its key")
        validate_name(name)
        self._require_relays()
        self._require_models(models)
        self._require_free_name(name)
        if await asyncio.to_thread(self._has_no_key):
            plan = await self._close_cluster(requester, dry_run=not request.may_close)
            if not request.may_close:
                return {"needs_rollout": True, "plan": plan}
        key = NAMED_KEY_PREFIX + secrets.token_hex(24)
        async with self.sync.adding:
            await self._store_key(hash_key(key), NamedKey(name, models, self._name_user(requester), time.time()))
        self._emit(EventType.OPERATOR_ADD_KEY, name, requester)
        change = await self._confirm_change(name, [hash_key(key)])
        change["warnings"] += self._describe_shared_caches()
        needs_rollout = bool(await asyncio.to_thread(self._list_closing_groups))
        return {**change, "key": key, "models": list(models), "needs_rollout": needs_rollout}

    async def revoke_key(self, request: RevokeKeyRequest, requester: Requester) -> RevokedKeyJson:
        """Revoke all keys with the name. That works without etcd too, at first for this node's relay."""
        self.sync.follow_cluster()
        has_etcd = self.sync.node_state.cluster_synced
        found = find_keys(self.sync.known, normalize_name(request.name), has_etcd=has_etcd)
        revoked = mark_revoked(found, self._name_user(requester), time.time())
        name = next(iter((revoked or found).values())).name
        if revoked:
            self.sync.merge(revoked)
            self._emit(EventType.OPERATOR_REVOKE_KEY, name, requester)
        change = await self._confirm_change(name, list(found))
        if not found.keys().isdisjoint(await asyncio.to_thread(self._hash_rank_keys)):
            problem = "it is also an API key of ranks; replace it there, and run: yrnode apply --rollout"
            change["unconfirmed"] = dict.fromkeys(change["confirmed"], problem) | change["unconfirmed"]
            change["confirmed"] = []
        return {**change, "already_revoked": not revoked}

    async def merge_keys(self, news: Mapping[str, NamedKey]) -> list[str]:
        """Add keys and revocations of a backup that this node lacks, and return warnings."""
        merged = self.sync.known.merge(news)
        if len(merged.valid) > max(MAX_VALID_KEYS, len(self.sync.known.valid)):
            raise UsageError(
                f"restore: the cluster would exceed its limit of {MAX_VALID_KEYS} valid keys; revoke some"
            )
        self.sync.merge(news)
        change = await self._confirm_change("", list(news))
        warnings = [
            f"the relay of {node} has not confirmed the keys: {why}" for node, why in change["unconfirmed"].items()
        ]
        added = [key.name for key_hash, key in news.items() if key_hash in merged.valid]
        if added and (absent := shorten_names(sorted(self.sync.node_state.absent_nodes))):
            warnings.append(f"a revocation that only {absent} has takes effect when yrnode runs there again")
        counts = Counter(key.name.casefold() for key in merged.valid.values())
        if shared := shorten_names([name for name in added if counts[name.casefold()] > 1]):
            warnings.append(f"two valid keys now have the name {shared}; yrnode keys revoke ends both")
        if added and (problem := explain_open_router(self.revisions.library.current.cluster)):
            warnings.append(f"only a relay can check a named key, but {problem}")
        return warnings + change["warnings"]

    async def list_keys(self, request: ListKeysRequest) -> KeyListJson:
        known = self.sync.known
        current = self.revisions.library.current
        keys = [key for key in (known.by_hash if request.with_revoked else known.valid).values() if key.name]
        file_keys = await asyncio.to_thread(collect_file_keys, current.cluster, current.engine_env)
        warnings = await asyncio.to_thread(list, self._describe_open_groups()) if known.by_hash else []
        if known.by_hash and not (known.valid or file_keys or warnings):
            warnings.append("all keys are revoked, so every request gets status 401")
        warnings += (f"{path} is unreadable, so keys may be missing" for path in self.sync.files.damaged)
        if not self.sync.node_state.cluster_synced:
            warnings.append("etcd is unreachable, so this node may lack the latest changes")
        return {
            "keys": [_describe_key(key) for key in sorted(keys, key=lambda key: (key.name.casefold(), key.added_at))],
            "file_keys": [{"name": name, "groups": list(groups)} for name, groups in file_keys.items()],
            "unconfirmed": self._find_unconfirmed({known.digest}) if known.by_hash else {},
            "warnings": warnings,
        }

    # before a change

    def _require_relays(self) -> None:
        """Raise an error unless etcd can take a key, and every relay that is known to run would accept it."""
        state = self.sync.node_state
        library = self.revisions.library
        if problem := explain_open_router(library.current.cluster):
            raise UsageError(f"keys add: only a relay can check a named key, but {problem}")
        if explain_open_router(library.get_running_cluster()):
            raise UsageError("keys add: the router that runs checks no named key; first run: yrnode rollout router")
        if error := library.current.error:
            raise RequestRejected(f"keys add: it is unknown whether the ranks have an API key: {error}")
        if blocker := find_change_blocker(state.create_snapshot(time.monotonic())):
            raise RequestRejected(f"keys add: {blocker}")

    def _require_models(self, models: Sequence[str]) -> None:
        if len(models) > MAX_MODELS:
            raise UsageError(f"keys add: a key can be limited to at most {MAX_MODELS} models")
        cluster = self.revisions.library.current.cluster
        groups = (cluster.groups[name] for name in list_answering_groups(cluster))
        served = dict.fromkeys(name for group in groups for name in list_request_names(cluster, group))
        listed = [name for name in served if name != ANY_MODEL]
        for model in models:
            if model in ("", ANY_MODEL) or not (model in served or ANY_MODEL in served):
                raise UsageError(f"keys add: there is no model {model!r}; use one of: {', '.join(listed)}")

    def _require_free_name(self, name: str) -> None:
        known = self.sync.known
        if taken := next((key.name for key in known.find(name).values() if not key.is_revoked), ""):
            raise UsageError(f"keys add: {taken} exists; choose another name, or run: yrnode keys revoke {taken}")
        if len(known.valid) >= MAX_VALID_KEYS:
            raise UsageError(f"keys add: the cluster has its limit of {MAX_VALID_KEYS} valid keys; revoke one first")

    def _has_no_key(self) -> bool:
        current = self.revisions.library.current
        return len(list_open_groups(current)) == len(list_answering_groups(current.cluster))

    async def _close_cluster(self, requester: Requester, *, dry_run: bool) -> list[str]:
        """Apply the current text again, with a generated key for the ranks. Return the plan."""
        loaded = self.revisions.library.current
        if await asyncio.to_thread(may_have_client_key, loaded.cluster, loaded.engine_env):
            problem = "this host cannot read a config file of vLLM, which may have an API key"
            raise UsageError(f"keys add: {problem}; copy it to this host and to those of the routers")
        current = loaded.revision
        request = ApplyRequest(current.text, name_revision(current.id), compared=current.id, dry_run=True)
        compared = await apply_revision(self.revisions, request, requester, adds_key=True)
        if not any(change["key"] == GENERATED_KEY_SETTING for change in compared["changes"]):
            advice = f"remove {API_KEY_VARIABLE} from their unset and env in the cluster file, and apply it"
            raise UsageError(f"keys add: the groups are open on purpose, so no key would be checked; {advice}")
        if not dry_run:
            await apply_revision(self.revisions, replace(request, dry_run=False), requester, adds_key=True)
        effects = [f"{change['key']}: {change['effect']}" for change in compared["changes"]]
        return [*effects, *(line for line in compared["warnings"] if line.startswith(WARNING_MARK))]

    # the change

    async def _store_key(self, key_hash: str, key: NamedKey) -> None:
        """Write a new key, unless another operator has taken its name first."""
        deadline = time.monotonic() + WRITE_TIMEOUT_S
        while time.monotonic() < deadline:
            self.sync.follow_cluster()
            self._require_free_name(key.name)
            try:
                is_written = await self.sync.write({key_hash: key}, self.sync.node_state.cluster)
            except StoreUnavailable:
                # etcd may have the key, and then it must not be one that nobody has seen.
                is_written = True
            except StoreError as e:
                raise RequestRejected(f"keys add: no key was added, because etcd rejects it: {e}") from None
            if is_written:
                self.sync.merge({key_hash: key})
                return
            await asyncio.sleep(random.uniform(0, POLL_S))  # noqa: S311  spreads the nodes' attempts
        raise RequestRejected("keys add: no key was added, because others keep changing the keys; retry")

    def _name_user(self, requester: Requester) -> str:
        return requester.describe(self.sync.node_state.node_name)

    def _emit(self, event: EventType, name: str, requester: Requester) -> None:
        self.revisions.events.emit(
            CONFIG, event, Cause(Reason.OPERATOR, Message("{}, by {}", "{}，由 {} 执行", name, requester.identity))
        )

    # after a change

    async def _confirm_change(self, name: str, hashes: Sequence[str]) -> KeyChangeJson:
        """Wait until the change is saved, and etcd and the relays have it, or until the time is up."""
        state = self.sync.node_state
        deadline = time.monotonic() + CONFIRM_TIMEOUT_S
        warnings = await self._save()
        # The keys of later changes include this one.
        digests = set()
        while True:
            digests.add(self.sync.known.digest)
            unconfirmed = self._find_unconfirmed(digests)
            own = {key_hash: self.sync.known.by_hash[key_hash] for key_hash in hashes}
            in_etcd = not select_news(own, state.cluster.named_keys)
            reachable = state.cluster.nodes if state.cluster_synced else (state.node_name,)
            is_settled = unconfirmed.keys().isdisjoint(reachable) and (in_etcd or not state.cluster_synced)
            if is_settled or time.monotonic() >= deadline:
                break
            await asyncio.sleep(POLL_S)
        return {
            "name": name,
            "in_etcd": in_etcd,
            "confirmed": [node for node in self._list_relay_nodes() if node not in unconfirmed],
            "unconfirmed": unconfirmed,
            "warnings": warnings + await asyncio.to_thread(list, self._describe_open_groups()),
        }

    async def _save(self) -> list[str]:
        try:
            await asyncio.wait_for(asyncio.shield(self.sync.save()), CONFIRM_TIMEOUT_S)
        except (OSError, asyncio.TimeoutError) as e:
            problem = getattr(e, "strerror", None) or "the disk does not respond"
            return [describe_save_error(self.sync.node_state.node_name, problem)]
        return []

    def _list_relay_nodes(self) -> list[str]:
        return list_relay_nodes(self.revisions.library.get_running_cluster(), self.sync.node_state.cluster.fences)

    def _find_unconfirmed(self, digests: set[str]) -> dict[str, str]:
        """Return by node why its relay is not known to have the keys of one of these digests."""
        state = self.sync.node_state
        reported = {name: node.relay_keys for name, node in state.cluster.nodes.items()}
        reported[state.node_name] = self.sync.describe_relay()
        nodes = (node for node in self._list_relay_nodes() if reported.get(node) not in digests)
        return {node: self._explain_relay(node) for node in nodes}

    def _explain_relay(self, node: str) -> str:
        state = self.sync.node_state
        if node != state.node_name:
            return explain_other_relay(node, state.cluster if state.cluster_synced else None)
        if self.sync.has_unsaved_revocation:
            return explain_unsaved(node)
        return f"the relay has not reported these keys; see: yrnode status --node {node}"

    def _hash_rank_keys(self) -> set[str]:
        """Return the hashes of the keys that ranks have, or get with their rollout. The call blocks."""
        library = self.revisions.library
        assigned = set(self.sync.node_state.revisions.assigned.values())
        in_use = (library.current, *(loaded for each, loaded in library.loaded.items() if each in assigned))
        return {key_hash for loaded in in_use for key_hash in hash_client_keys(loaded)}

    def _list_closing_groups(self) -> list[str]:
        """List the groups that are open only until their rollout. The call blocks."""
        library = self.revisions.library
        assigned = self.sync.node_state.revisions.assigned
        was_open = {each: list_open_groups(loaded) for each, loaded in library.loaded.items() if not loaded.error}
        groups = list_answering_groups(library.current.cluster)
        stay_open = list_open_groups(library.current)
        return [name for name in groups if name in was_open.get(assigned.get(name, ""), ()) and name not in stay_open]

    def _describe_shared_caches(self) -> list[str]:
        """Return a warning if ranks behind the relay cannot give a key its own prefix cache."""
        state = self.sync.node_state
        sharing = {name for node in state.cluster.nodes.values() for name in node.health.groups_sharing_cache}
        groups = shorten_names([name for name in state.router_layout.groups if name in sharing])
        problem = f"the key may share the prefix cache of {groups} with other keys"
        return [f"{problem}; for one replica at a time, run: yrnode restart GROUP"] if groups else []

    def _describe_open_groups(self) -> Iterator[str]:
        """Yield a warning for the groups that accept requests without a key. The call blocks."""
        current = self.revisions.library.current
        if current.error or explain_open_router(current.cluster):
            return
        if closing := self._list_closing_groups():
            yield f"any request is served, also with a revoked key, by {_name_groups(closing)}; run: yrnode rollout"
        if stay_open := list_open_groups(current):
            advice = "run: yrnode apply --rollout" if self._has_no_key() else "set an API key in the cluster file"
            yield f"any request is served, also with a revoked key, by {_name_groups(stay_open)}; {advice}"


def find_keys(known: NamedKeys, name: str, *, has_etcd: bool) -> dict[str, NamedKey]:
    """Find the keys to revoke: those with this name, or the one that this text is."""
    if key := known.by_hash.get(hash_key(name)):
        return {hash_key(name): key}
    if found := known.find(name):
        return found
    if NAMED_KEY_PREFIX in name:
        raise UsageError("keys revoke: this node does not know that key; see: yrnode keys list")
    if name.startswith(FILE_KEY_PREFIX):
        raise UsageError("keys revoke: this key is in the cluster file; remove it there, and run yrnode apply")
    if not has_etcd:
        problem = f"this node has no key {name[:MAX_NAME_LENGTH]!r}, and etcd is unreachable"
        raise RequestRejected(f"keys revoke: {problem}; nothing was changed")
    raise UsageError(f"keys revoke: there is no key {name[:MAX_NAME_LENGTH]!r}; see: yrnode keys list")


def list_relay_nodes(cluster: Cluster, fenced: Collection[str]) -> list[str]:
    """List the nodes whose relays must confirm a change."""
    router = cluster.router
    return [node for node in router.all_nodes if node not in fenced] if router and router.relay else []


def explain_other_relay(node: str, stored: ClusterState | None) -> str:
    """Return why the relay of another node has not confirmed. `stored` is None without etcd."""
    if stored is None:
        return "the daemon cannot be reached without etcd"
    if node not in stored.nodes:
        return "the daemon is absent; a relay that still runs keeps its keys until you run yrnode keys revoke there"
    return f"the relay has not reported these keys, or they are not saved there; see: yrnode status --node {node}"


def explain_unsaved(node: str) -> str:
    return f"a revocation is not saved, so a reboot may undo it; repair the state_dir of {node}, and revoke again"


def describe_save_error(node: str, problem: str) -> str:
    return f"the change is not saved in the state_dir of {node}: {problem}"


def _name_groups(names: Sequence[str]) -> str:
    return f"the {'group' if len(names) == 1 else 'groups'} {shorten_names(names)}"


def _describe_key(key: NamedKey) -> NamedKeyJson:
    return {
        "name": key.name,
        "models": list(key.models),
        "added_by": key.added_by,
        "added_at": key.added_at,
        "revoked_by": key.revoked_by,
        "revoked_at": key.revoked_at,
    }
