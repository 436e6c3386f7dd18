"""Make a text the current revision. This does not start a rollout."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated

from yrnode.config.cluster import Cluster
from yrnode.config.diff import diff_clusters, format_config_change
from yrnode.config.etcd_access import describe_default_change, describe_opening
from yrnode.config.fixed_keys import list_changed_keys, list_fixed_changes
from yrnode.config.port_filter import has_filter
from yrnode.config.redacted_values import reject_lost_secrets, reject_redacted_values
from yrnode.config.renamed_nodes import describe_renaming
from yrnode.config.yaml import parse_yaml
from yrnode.interface.doc import Doc
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import CONFIG, EventType
from yrnode.model.grouping import group_pairs
from yrnode.model.identity import Requester
from yrnode.model.limits import Count, Name, Text
from yrnode.model.message import Message
from yrnode.model.named_key import NamedKeys
from yrnode.model.redaction import find_secret_values
from yrnode.model.rendered import RenderedRevision
from yrnode.model.replacement import find_successors
from yrnode.model.revision import CurrentRevision, Effect, Revision, get_number, name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.node.operator.api_keys import (
    add_key_digests,
    drop_generated_key,
    evaluate_scripts,
    keep_closed,
    list_key_warnings,
    list_rekeyed_groups,
    merge_applied_keys,
)
from yrnode.node.operator.etcd_nodes import list_version_warnings, reject_unsafe_members
from yrnode.node.operator.hash_seeds import add_hash_seeds
from yrnode.node.revisions.history import find_revision, list_revisions
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rendering import LoadedRevision, Renderer, render_layouts
from yrnode.node.revisions.revision_sync import RevisionSync, find_storage_problem, is_etcd_trusted
from yrnode.policy.components.etcd_nodes import STOP_ADVICE
from yrnode.policy.revisions import current as policy
from yrnode.policy.revisions.effects import describe_effects
from yrnode.policy.revisions.report import list_mount_warnings
from yrnode.policy.revisions.warnings import list_all_weights_warnings, list_pending_warnings
from yrnode.programs.known_secrets import create_redactor, find_secret_comment, omit_file_names
from yrnode.programs.router.preflight_entry import may_have_client_key
from yrnode.store.errors import StoreError
from yrnode.store.revisions import RevisionStore

if TYPE_CHECKING:
    from yrnode.interface.revisions import (
        AppliedJson,
        ChangeEffectJson,
        ComparedRevisionJson,
        ComparisonJson,
        NodeAnswersJson,
    )

ANSWER_TIMEOUT_S = 30.0
ANSWER_POLL_S = 0.1
CONFIRM_ATTEMPTS = 3
CONFIRM_DELAY_S = 1.0


@dataclass(frozen=True)
class ApplyRequest:
    """Either the text of a file, or the number of an earlier revision."""

    text: Annotated[str, Doc("the new cluster file")] = ""
    file: Annotated[Text, Doc("the file name to show in messages")] = ""
    number: Annotated[Count, Doc("the previous revision to apply again")] = 0
    compared: Annotated[Name | None, Doc("apply only while the revision with this ID is current")] = None
    dry_run: Annotated[bool, Doc("only compare the file with the current revision")] = False
    filter: Annotated[bool, Doc("turn on the port filter in a cluster that has run without it")] = False


async def apply_revision(
    sync: RevisionSync, request: ApplyRequest, requester: Requester, *, adds_key: bool = False, follows: int = 0
) -> ComparisonJson | AppliedJson:
    """Return the comparison, and unless it is a dry run the answers of the nodes. UsageError or RequestRejected if
    nothing was changed. `adds_key`: the cluster is about to get a named key. `follows`: the last number of a restored
    history, after which even an unchanged text becomes a new revision."""
    state = sync.node_state
    earlier = await find_revision(sync, request.number) if request.number else None
    if earlier:
        request = replace(request, text=earlier.text, file=f"revision {request.number}")
    key_watch = sync.validator.key_watch
    present = await key_watch.compare_sources()
    async with sync.lock:
        snapshot = await _read_current(sync, request)
        stored = snapshot.cluster.current_revision
        current = sync.library.current
        applied_by = requester.describe(state.node_name)
        number = max(get_number(snapshot.cluster.current_id), follows) + 1
        revision = Revision(number, request.text, applied_by, time.time())
        is_filtered = request.filter or current.passes_on_filter
        revision = replace(revision, is_secured=current.revision.is_secured, is_filtered=is_filtered)
        revision = replace(revision, generated_key=current.revision.generated_key)
        known = await list_revisions(sync)
        renderer = sync.library.renderer
        sources = [earlier] if earlier else [*known, current.revision]
        revision = await asyncio.to_thread(renderer.interpret_text, revision, sources, request.file)
        new = await asyncio.to_thread(
            _prepare_revision, sync.library, revision, request.file, _list_retired_nodes(snapshot)
        )
        if request.filter and not new.cluster.network.filter:
            raise UsageError(f"{request.file}: network.filter is false; remove that key to use --filter")
        named_keys = state.named_keys or NamedKeys()
        new = new if named_keys.by_hash else drop_generated_key(new, current)
        new = await asyncio.to_thread(evaluate_scripts, renderer, new, present)
        if adds_key or named_keys.by_hash:
            new = await asyncio.to_thread(
                keep_closed, new, current, named_keys, request.file, is_rollback=bool(earlier)
            )
        digests = next(each.key_digests for each in known if each.id == current.revision.id)
        key_sources = key_watch.collect_sources()
        before = merge_applied_keys(current, digests, snapshot.cluster.current_revision, key_sources)
        new = await asyncio.to_thread(add_key_digests, renderer, new, before, key_sources)
        with_text = is_etcd_trusted(new.cluster) or not new.revision.generated_key
        has_other_values = _get_meaning(new.revision) != _get_meaning(current.revision)
        has_other_values |= new.cluster.network.filter != current.cluster.network.filter
        has_other_values |= bool(list_rekeyed_groups(before.revision, new.revision))
        if has_other_values:
            _reject_mixed_versions(snapshot, new.cluster)
            await asyncio.to_thread(reject_closed_entry, _find_entry(sync.library), new.cluster, request.file)
        new = await asyncio.to_thread(add_hash_seeds, new, sync.library.loaded, snapshot)
        is_changed = (
            has_other_values
            or bool(follows)
            or new.revision.scripts_changed_in != current.revision.scripts_changed_in
            or new.revision.hash_seeds != current.revision.hash_seeds
            or snapshot.cluster.current_id != current.revision.id
        )
        exposed = await _check_storage(sync, new, request.file) if is_changed and with_text else []
        changes: list[ChangeEffectJson] = []
        warnings = list_all_weights_warnings(snapshot)
        if is_changed:
            changes, warnings = await asyncio.to_thread(_preview_changes, sync.library, new, snapshot)
        doubts = (await asyncio.to_thread(renderer.parse_file, revision, request.file)).warnings
        await reject_unsafe_members(current.cluster, new.cluster, request.file, snapshot)
        warnings += await list_version_warnings(current.cluster, new.cluster)
        warnings += list_mount_warnings(snapshot) + _list_filter_warnings(current.cluster, new.cluster, snapshot)
        if is_changed:
            warnings += await asyncio.to_thread(list, list_key_warnings(renderer, new, current, known))
        answer: ComparisonJson = {
            "file": request.file,
            "changed": is_changed,
            "revision": new.revision.number if is_changed else current.revision.number,
            "compared": _describe_compared(stored) if stored else None,
            "changes": changes,
            "warnings": [WARNING_MARK + state.redact(line) for line in doubts] + exposed + warnings,
            "replacements": await asyncio.to_thread(_describe_replacements, sync.library, new.revision),
            "older_revision": None if request.number else _find_older_revision(known, current.revision, request.text),
        }
        if request.dry_run or not is_changed:
            return answer
        await _store_revision(sync, new.revision, snapshot.cluster, with_text=with_text)
        cause = Cause(
            Reason.OPERATOR,
            Message("revision {}, by {}", "修订版本 {}，由 {} 执行", revision.number, requester.identity),
        )
        sync.events.emit(CONFIG, EventType.OPERATOR_APPLY, cause)
        await sync.load_revisions(new.revision.id)
    with contextlib.suppress(StoreError):
        await sync.store.remove_old_revisions(policy.list_needed_revisions(state.create_snapshot(0.0)))
    applied: AppliedJson = {**answer, **await _wait_for_answers(sync, new.revision.id, tuple(new.cluster.nodes))}
    return applied


def _list_filter_warnings(old: Cluster, new: Cluster, snapshot: Snapshot) -> list[str]:
    """Warn that the port filter of an absent daemon keeps its hosts."""
    added = [*(name for name in new.nodes if name not in old.nodes), *{*new.network.allow} - {*old.network.allow}]
    absent = [name for name in snapshot.absent_nodes if name in old.nodes and name in new.nodes]
    if not (added and absent and has_filter(old)):
        return []
    problem = f"the port filter of {shorten_names(absent)} drops connections from {shorten_names(sorted(added))}"
    return [f"{WARNING_MARK}{problem} until yrnode runs there again; start it first if its components still run"]


async def _check_storage(sync: RevisionSync, new: LoadedRevision, file: str) -> list[str]:
    """Raise UsageError if the revision must not be stored in etcd.

    Secrets that an earlier release has stored there already only give a warning, which is returned.
    """
    current = sync.library.current
    problem = await asyncio.to_thread(find_storage_problem, new.revision, new.cluster, current.cluster)
    if not problem:
        return []
    with contextlib.suppress(StoreError):
        is_stored = await sync.store.read_revision(current.revision.id) is not None
        if is_stored and await asyncio.to_thread(_is_as_exposed, new, current, problem):
            return [f"{WARNING_MARK}{file}: {problem}"]
    raise UsageError(f"{file}: {problem}")


def _is_as_exposed(new: LoadedRevision, current: LoadedRevision, problem: str) -> bool:
    files = (omit_file_names(each.cluster.model_dump(mode="json")) for each in (new, current))
    secrets, known = (set(find_secret_values(data)) for data in files)
    is_same = problem == find_storage_problem(current.revision, current.cluster, current.cluster)
    return is_same and secrets <= known and not find_secret_comment(new.revision.text)


def _get_meaning(revision: Revision) -> tuple[str, str, bool, str]:
    """Return all that determines the values of a revision's text."""
    return revision.text, revision.reading, revision.guards_entry, revision.generated_key


def _find_older_revision(known: Sequence[Revision], current: Revision, text: str) -> int | None:
    return max((revision.number for revision in known if revision.text == text != current.text), default=None)


def _describe_replacements(library: RevisionLibrary, new: Revision) -> list[str]:
    """Describe which replacements of nodes apply to the new revision, and which ones end. The call blocks."""
    before = find_successors(library.renderer.list_replacements(library.current.revision))
    after = find_successors(library.renderer.list_replacements(new))
    lines = [f"{node} has the roles of {old} in this file, since it has replaced it" for old, node in after.items()]
    ended = ((old, node) for old, node in before.items() if old not in after)
    return lines + [
        f"the replacement of {old} by {node} no longer applies: this file is used as written" for old, node in ended
    ]


def _describe_compared(stored: CurrentRevision) -> ComparedRevisionJson:
    return {
        "id": stored.id,
        "applied_by": stored.applied_by,
        "applied_at": stored.applied_at,
        "mod_revision": stored.mod_revision,
        "number": get_number(stored.id),
    }


async def _read_current(sync: RevisionSync, request: ApplyRequest) -> Snapshot:
    """Return the snapshot that the change is based on."""
    state = sync.node_state
    snapshot = state.create_snapshot(time.monotonic())
    stored = snapshot.cluster.current_revision
    if blocker := policy.find_change_blocker(snapshot):
        raise RequestRejected(f"apply: {blocker}")
    if request.compared not in (None, snapshot.cluster.current_id):
        raise RequestRejected(_OVERTAKEN)
    if stored is not None and stored.id != state.revisions.current:
        await sync.load_revisions(stored.id)
    if waiting := sync.library.next_current:
        problem = state.revisions.unavailable.get(waiting)
        raise RequestRejected(f"apply: this node cannot use {name_revision(waiting)}: {problem}")
    return replace(snapshot, revisions=state.revisions)


_OVERTAKEN = "apply: another revision has just been applied; run this command again to compare with it"


def _list_retired_nodes(snapshot: Snapshot) -> set[str]:
    """Return the absent nodes that are fenced, or that a spare has replaced."""
    replaced = (step.old for step in snapshot.revisions.replacements.history)
    spares = snapshot.revisions.spares.machines
    return {*snapshot.cluster.fences, *(node for node in replaced if node in spares)} - snapshot.cluster.nodes.keys()


def _prepare_revision(
    library: RevisionLibrary, revision: Revision, file: str, retired: Collection[str]
) -> LoadedRevision:
    """Validate the text without running its scripts. Blocks."""
    renderer = library.renderer
    current = library.current
    revision = renderer.mark_replacements(revision, current.cluster, file)
    cluster = renderer.parse_placed(revision, file)
    reject_redacted_secrets(renderer, current.revision, revision, file)
    reject_fixed_changes(renderer.parse_placed(current.revision, file), cluster, file, retired=retired)
    edited_in = revision.number if library.has_edited_scripts(cluster) else current.revision.scripts_changed_in
    revision = replace(revision, scripts_changed_in=edited_in)
    new = LoadedRevision(revision, renderer.keep_state_dir(cluster))
    try:
        rendered = renderer.render_revision(new, new)
    except ValueError as e:
        raise UsageError(f"{file}: {e}") from None
    # A move to datasystem 0.10 by `bin.dscli` shows only in the installed program.
    before = library.node_state.revisions.rendered[current.revision.id]
    if not revision.is_filtered and _uses_coordinator(rendered) and not _uses_coordinator(before):
        return _prepare_revision(library, replace(revision, is_filtered=True), file, retired)
    return new


def _uses_coordinator(rendered: RenderedRevision) -> bool:
    return any(spec.uses_coordinator for spec in rendered.specs)


def _reject_mixed_versions(snapshot: Snapshot, new: Cluster) -> None:
    """Raise RequestRejected during an upgrade, because the earlier version may reject or misread another text.

    A daemon that still runs on a removed node does not count.
    """
    members = {*snapshot.cluster_nodes, *new.nodes}
    present = sorted(name for name in snapshot.cluster.nodes if name in members)
    by_version = group_pairs((snapshot.cluster.nodes[name].version, name) for name in present)
    if len(by_version) > 1:
        versions = "; ".join(f"{version} on {shorten_names(nodes)}" for version, nodes in sorted(by_version.items()))
        problem = f"the cluster file cannot change while the nodes run different versions of yrnode ({versions})"
        raise RequestRejected(f"apply: {problem}; upgrade the remaining nodes, then run this command again")


def _find_entry(library: RevisionLibrary) -> LoadedRevision:
    """Return the revision that describes the entry. A router that the current one lacks runs until it is stopped."""
    if library.current.cluster.router is not None:
        return library.current
    return library.loaded.get(library.node_state.revisions.router_revision, library.current)


def reject_closed_entry(old: LoadedRevision, new: Cluster, file: str) -> None:
    """Raise UsageError if the default of `router.guard` could lock out the clients of an open entry. Blocks."""
    before = old.cluster.router
    if before is None or not before.is_open or new.router is None or not new.router.is_guarded_by_default:
        return
    # A script that has failed may set a key.
    if old.error or any(may_have_client_key(cluster, old.engine_env) for cluster in (old.cluster, new)):
        problem = "the endpoint is open now, and by default it would reject clients without the ranks' API key"
        advice = "apply a file that sets it: true requires the key, and false keeps the endpoint open"
        raise UsageError(f"{file}: router.guard: {problem}; {advice}")


def reject_redacted_secrets(renderer: Renderer, current: Revision, new: Revision, file: str) -> None:
    """Reject a text with `***` for a secret, also that of a stored revision, which the parser accepts. Blocks."""
    before, after = (parse_yaml(each.text.encode(), file, is_stored=True) for each in (current, new))
    reject_redacted_values(after)
    reject_lost_secrets(before, after, create_redactor(renderer.parse_revision(current), renderer.file, ()))


def reject_fixed_changes(
    old: Cluster, new: Cluster, file: str, *, is_stopped: bool = False, retired: Collection[str] = ()
) -> None:
    """Raise UsageError if a key or a node's name changes that cannot change now.

    `is_stopped`: nothing runs on this node. `retired`: the nodes that are fenced or replaced.
    """
    if never := list_changed_keys(old, new, Effect.NEVER):
        raise UsageError(f"{file}: {never[0]} can never change: that would be a different cluster")
    if problem := describe_renaming(old, new, retired):
        raise UsageError(f"{file}: {problem}")
    keys = list_fixed_changes(old, new)
    if keys and not is_stopped:
        advice = "; ".join(filter(None, (STOP_ADVICE, describe_default_change(old, new), describe_opening(old, new))))
        raise UsageError(f"{file}: {', '.join(keys)} cannot change while the cluster runs; {advice}")


def _preview_changes(
    library: RevisionLibrary, new: LoadedRevision, snapshot: Snapshot
) -> tuple[list[ChangeEffectJson], list[str]]:
    """Return the changes, and the warnings about their rollouts."""
    rendered = {revision: render_layouts(loaded, new) for revision, loaded in library.loaded.items()}
    rendered[new.revision.id] = library.renderer.render_revision(new, new)
    after = replace(snapshot, revisions=replace(snapshot.revisions, current=new.revision.id, rendered=rendered))
    effects = describe_effects(diff_clusters(library.current.cluster, new.cluster), snapshot.revisions.current, after)
    changes: list[ChangeEffectJson] = [{**format_config_change(c), "effect": effect} for c, effect in effects]
    return changes, list_all_weights_warnings(after) + list_pending_warnings(after)


async def _store_revision(sync: RevisionSync, revision: Revision, seen: ClusterState, *, with_text: bool) -> None:
    try:
        async with sync.library.save_ahead(revision):
            await _make_current(sync.store, revision, seen, with_text=with_text)
    except OSError as e:
        raise RequestRejected(f"apply: cannot save {e.filename}: {e.strerror}; nothing was changed") from None


async def _make_current(store: RevisionStore, revision: Revision, seen: ClusterState, *, with_text: bool) -> None:
    try:
        if not await store.make_current(revision, seen, with_text=with_text):
            raise RequestRejected(_OVERTAKEN)
    except StoreError as e:
        # Only the answer may have been lost.
        for _ in range(CONFIRM_ATTEMPTS):
            with contextlib.suppress(StoreError):
                if await store.read_current() == revision.id:
                    return
            await asyncio.sleep(CONFIRM_DELAY_S)
        raise RequestRejected(f"apply: etcd did not confirm the write: {e}; run this command again") from None


async def _wait_for_answers(sync: RevisionSync, revision: str, nodes: Sequence[str]) -> NodeAnswersJson:
    """Wait until the present nodes have accepted or rejected the revision, or the time is up."""
    state = sync.node_state
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    accepted = dict[str, str]()
    while True:
        await asyncio.sleep(ANSWER_POLL_S)
        with contextlib.suppress(StoreError):
            accepted = await sync.store.list_acceptances()
        present = {name: node.health.revisions.check for name, node in state.cluster.nodes.items()}
        answers = {name: "" for name in present if accepted.get(name) == revision}
        answers |= {name: check.problem for name, check in present.items() if check.revision == revision}
        # A rollout is rejected until this node's watch has delivered the revision.
        is_complete = state.cluster.current_id == revision and answers.keys() >= present.keys()
        is_replaced = get_number(state.revisions.current) > get_number(revision)
        if is_complete or is_replaced or time.monotonic() >= deadline:
            return {
                "accepted": [node for node in nodes if answers.get(node) == ""],
                "rejected": {node: answers[node] for node in nodes if answers.get(node)},
                "unanswered": [node for node in nodes if node not in answers],
            }
