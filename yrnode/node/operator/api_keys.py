"""What a new revision does to the API keys. The calls block: they run scripts and read vLLM's config files."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.config.relay import ADD_RELAY
from yrnode.config.routed_groups import list_answering_groups
from yrnode.config.router import CLOSING
from yrnode.config.stored_values import assign_key_digests
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.named_key import NamedKeys
from yrnode.model.revision import CurrentRevision, Revision
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.node.revisions.file_keys import compare_keys
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.revisions.revision_sync import is_etcd_trusted
from yrnode.policy.revisions.api_keys import SourceKeys, find_source_problem
from yrnode.programs.key_sources import collect_usable_keys, declines_key, has_same_source
from yrnode.programs.saved_keys import digest_keys
from yrnode.programs.specs import collect_client_keys
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.relay.protocol.client_key import hash_key


def explain_open_router(cluster: Cluster) -> str:
    """Return why no relay would check a named key, with the cure, or an empty string."""
    router = cluster.router
    if router is None:
        return "the cluster has no router; add one with kind: relay to the cluster file, and apply it"
    if router.relay is None:
        return f"the router has no relay; {ADD_RELAY}, then run: yrnode apply --rollout"
    return f"the relay checks no API key; {CLOSING}" if router.is_open else ""


def drop_generated_key(new: LoadedRevision, current: LoadedRevision) -> LoadedRevision:
    """Return the new revision without the generated key, if its file has just got `generate_api_key: false`."""
    if new.cluster.generate_api_key or not current.cluster.generate_api_key:
        return new
    return replace(new, revision=replace(new.revision, generated_key=""), cluster=new.cluster.with_generated_key(""))


def evaluate_scripts(renderer: Renderer, new: LoadedRevision, current: LoadedRevision) -> LoadedRevision:
    """Return the new revision with its environment. Scripts run only if they differ from the current ones."""
    scripts = [
        (each.cluster.env_from, each.revision.scripts_changed_in, each.revision.generated_key)
        for each in (new, current)
    ]
    if scripts[0] == scripts[1]:
        return replace(new, engine_env=current.engine_env, error=current.error)
    return renderer.load_revision(new.revision, new.cluster)


def merge_applied_keys(
    current: LoadedRevision, added: Mapping[str, str] | None, stored: CurrentRevision | None, sources: SourceKeys
) -> LoadedRevision:
    """Return the current revision with the digests that other nodes have `added` to it.

    A group that one node runs without a key counts as open once all sources have one, so that it is rolled out.
    """
    revision = current.revision.add_key_digests(added)
    of_first_node = stored.key_digests if stored and stored.id == revision.id else {}
    recorded = (*(current.revision.key_digests or {}).items(), *of_first_node.items())
    opened = {name: "" for name, digest in recorded if not digest and name in sources and all(sources[name].values())}
    if opened:
        revision = replace(revision, key_digests={**(revision.key_digests or {}), **opened})
    return replace(current, revision=revision)


def add_key_digests(
    renderer: Renderer, new: LoadedRevision, current: LoadedRevision, sources: SourceKeys
) -> LoadedRevision:
    """Return the new revision with the digests of the keys that result, as far as they are known.

    Raises RequestRejected if a key has vanished, or differs between nodes.
    """
    applied = current.revision.key_digests or {}
    usable = {} if new.error else collect_usable_keys(renderer.create_key_host(new))
    problems = {name: find_source_problem(name, applied.get(name, ""), found) for name, found in sources.items()}
    vanished = {name: problems[name] for name in sources if applied.get(name) and not all(sources[name].values())}
    digests: dict[str, str] = {}
    for name, group in new.cluster.groups.items():
        problem = None
        if has_same_source(current.cluster, new.cluster, name):
            problem = problems.get(name)
            found = [*sources.get(name, {}).values(), *([applied[name]] if name in applied else [])]
            digests |= {name: found[0]} if found else {}
        elif name in usable:
            digests |= {name: digest_keys(usable[name])} if usable[name] else {}
            if usable[name] in ((), (new.cluster.generated_key,)) and not declines_key(group):
                # A new group may be one that was renamed.
                problem = vanished.get(name) if name in applied else next(iter(vanished.values()), None)
        if problem:
            raise RequestRejected(f"apply: {problem.message}; {problem.detail}")
    revision = _mark_replaced_keys(replace(new.revision, key_digests=digests), current.revision)
    return replace(new, revision=revision, cluster=assign_key_digests(new.cluster, revision))


def inherit_key_digests(new: Revision, current: Revision, before: Cluster, after: Cluster) -> Revision:
    """Return the new revision with the present keys of the groups whose sources it leaves as they are."""
    if current.key_digests is None:
        return new
    digests = {name: digest for name, digest in current.key_digests.items() if has_same_source(before, after, name)}
    return _mark_replaced_keys(replace(new, key_digests=digests), current)


def list_rekeyed_groups(old: Revision, new: Revision) -> list[str]:
    """List the groups that are known to have other keys in the new revision."""
    before = old.key_digests or {}
    return [name for name, digest in (new.key_digests or {}).items() if before.get(name, digest) != digest]


def _mark_replaced_keys(new: Revision, current: Revision) -> Revision:
    """Record which groups no longer have their first keys. A generated key is a setting of its own."""
    before, after = current.key_digests or {}, new.key_digests or {}
    generated = digest_keys([new.generated_key]) if new.generated_key else None
    first = {name: before[name] for name in list_rekeyed_groups(current, new) if after[name] != generated}
    first |= current.replaced_keys
    return replace(new, replaced_keys={name: old for name, old in first.items() if after.get(name, old) != old})


def list_open_groups(loaded: LoadedRevision) -> list[str]:
    """List the groups behind the router that need no API key."""
    keys = collect_client_keys(loaded.cluster, loaded.engine_env)
    return [name for name in list_answering_groups(loaded.cluster) if not keys[name]]


def hash_client_keys(loaded: LoadedRevision) -> set[str]:
    return {hash_key(key) for keys in collect_client_keys(loaded.cluster, loaded.engine_env).values() for key in keys}


def keep_closed(
    new: LoadedRevision, current: LoadedRevision, keys: NamedKeys, file: str, *, is_rollback: bool
) -> LoadedRevision:
    """Return the revision of a cluster with named keys, with a generated key if it needs one. Raises UsageError.

    Only an edit of the file can open such a cluster, and the whole endpoint only while no key is valid.
    """
    if keys.by_hash.keys() & (hash_client_keys(new) - hash_client_keys(current)):
        raise UsageError(f"{file}: it gives ranks a named key, which no revocation would then end; use another key")
    router = new.cluster.router
    if router is None:
        return new
    if router.is_open:
        if is_rollback or keys.valid:
            advice = "apply a file with a relay and router.guard: true" + ("" if is_rollback else ", or revoke them")
            raise UsageError(f"{file}: its endpoint checks no API key, and the cluster has named keys; {advice}")
        return new
    was_open = list_open_groups(current)
    unclosed = _list_unclosed_groups(new)
    if is_rollback and (opened := [name for name in unclosed if name not in was_open]):
        raise UsageError(f"{file}: it opens {shorten_names(opened)} to every client; to do that, apply a file")
    closable = set(list_open_groups(new)) - set(unclosed)
    has_key = len(list_open_groups(new)) < len(list_answering_groups(new.cluster))
    # A model that is open beside one with a key may have clients without a key.
    if new.revision.generated_key or not (closable - set(was_open) if has_key else closable):
        return new
    if has_key and (in_use := sorted(closable.intersection(was_open))):
        keyless = shorten_names(sorted(closable - set(was_open)))
        problem = f"{keyless} needs an API key, and a generated one would also close {shorten_names(in_use)}"
        raise UsageError(f"{file}: {problem}; set a key, or unset: [{API_KEY_VARIABLE}] in each open group")
    key = secrets.token_hex(24)
    revision = replace(new.revision, generated_key=key)
    return replace(new, revision=revision, cluster=new.cluster.with_generated_key(key))


def _list_unclosed_groups(loaded: LoadedRevision) -> list[str]:
    """List the groups that stay open with a generated key, because they unset its variable."""
    return list_open_groups(replace(loaded, engine_env={**loaded.engine_env, API_KEY_VARIABLE: "any"}))


def list_key_warnings(
    renderer: Renderer, new: LoadedRevision, current: LoadedRevision, known: Sequence[Revision]
) -> Iterator[str]:
    """Yield the lines of a plan about API keys. `known`: the earlier revisions, oldest first."""
    if current.uses_generated_key and not new.revision.generated_key:
        yield f"{WARNING_MARK}removes the generated API key, so every host can use the ranks that have no other one"
    elif new.revision.generated_key and not current.revision.generated_key:
        yield "the ranks without an API key get a generated one, which closes their ports with their rollout"
        if is_etcd_trusted(new.cluster) and not new.cluster.etcd.is_protected:
            yield f"{WARNING_MARK}every client of this etcd can read that key; give etcd certificates"
    yield from compare_keys(renderer, current.cluster, new.cluster, known, (current, new))
