"""Export the named keys and the revisions for a backup, and merge those of a backup into the cluster."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from annotated_types import MinLen

from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import CONFIG, EventType
from yrnode.model.identity import Requester
from yrnode.model.limits import Name
from yrnode.model.named_key import NamedKey, NamedKeys, select_news
from yrnode.model.revision import Revision, get_number, name_revision
from yrnode.node.operator.apply import ApplyRequest, apply_revision
from yrnode.node.operator.named_keys import KeyCommands
from yrnode.node.revisions.history import list_revisions
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.policy.revisions.current import find_change_blocker, list_needed_revisions
from yrnode.store import codec
from yrnode.store.errors import StoreError
from yrnode.store.revisions import list_old_revisions

if TYPE_CHECKING:
    from yrnode.interface.backup import ExportedRecordsJson, MergedRecordsJson

MAX_RECORDS_BYTES = 64 * 1024**2


@dataclass(frozen=True)
class ClusterRecords:
    """What the nodes have of a backup, apart from the usage. The last of the `revisions` is the current one."""

    cluster: Name
    named_keys: Mapping[Name, NamedKey]
    revisions: Annotated[tuple[Revision, ...], MinLen(1)]

    @property
    def current(self) -> Revision:
        return self.revisions[-1]


def collect_records(cluster: str, keys: NamedKeys, known: Iterable[Revision], current: Revision) -> ClusterRecords:
    """Return the records, with the current revision as the last one."""
    return ClusterRecords(cluster, keys.by_hash, (*(each for each in known if each.id != current.id), current))


def parse_records(data: object) -> ClusterRecords:
    """Convert the JSON of records. Raises InvalidValueError."""
    records = codec.load_record(ClusterRecords, data)
    # An ID is the name of a file, and of a key in etcd.
    if any(each.keys_from or not get_number(each.id) for each in records.revisions):
        raise codec.InvalidValueError("a revision has an invalid ID")
    return records


def list_key_names(keys: Iterable[NamedKey]) -> list[str]:
    return sorted((key.name for key in keys), key=str.casefold)


async def export_records(commands: KeyCommands) -> ExportedRecordsJson:
    state = commands.sync.node_state
    if state.revisions.is_provisional:
        raise RequestRejected(f"backup: {state.node_name} has not joined the cluster yet; retry, or use another node")
    known = await list_revisions(commands.revisions)
    current = commands.revisions.library.current
    records = collect_records(current.cluster.cluster, commands.sync.known, known, current.revision)
    gaps = [f"the keys in {path}, which is unreadable" for path in commands.sync.files.damaged]
    if not state.cluster_synced and not current.cluster.has_one_node:
        gaps.append(f"the latest changes of keys and revisions, if any: {state.node_name} cannot reach etcd")
    return {"records": await asyncio.to_thread(codec.dump_record, records), "gaps": gaps}


async def merge_records(commands: KeyCommands, body: dict[str, Any], requester: Requester) -> MergedRecordsJson:
    """Add what the cluster lacks. It can be repeated, also after a failure."""
    try:
        records = await asyncio.to_thread(parse_records, body)
    except codec.InvalidValueError as e:
        raise UsageError(f"restore: invalid records: {e}") from None
    state = commands.sync.node_state
    current = commands.revisions.library.current
    if records.cluster != current.cluster.cluster:
        raise UsageError(f"restore: the backup is of cluster {records.cluster!r}, not of {current.cluster.cluster}")
    # Without etcd, this node may lack a revocation that the others have.
    if blocker := find_change_blocker(state.create_snapshot(time.monotonic())):
        raise RequestRejected(f"restore: {blocker}")
    if state.revisions.is_provisional:
        raise RequestRejected(f"restore: {state.node_name} has not joined the cluster yet; retry in a few seconds")
    commands.sync.follow_cluster()
    before = commands.sync.known
    news = select_news(records.named_keys, before.by_hash)
    warnings = await commands.merge_keys(news) if news else []
    revisions, history_warnings = await _merge_history(commands.revisions, records, requester)
    if news or revisions:
        message = f"{len(news)} keys and revocations, {revisions} revisions, by {requester.identity}"
        commands.revisions.events.emit(CONFIG, EventType.OPERATOR_RESTORE, Cause(Reason.OPERATOR, message))
    warnings += describe_differences(records.current, current.revision)
    valid = commands.sync.known.valid
    backed_up = NamedKeys(records.named_keys).valid
    return {
        "added_keys": list_key_names(key for each, key in news.items() if each in valid),
        "revoked_keys": list_key_names(key for each, key in before.valid.items() if each in news),
        "still_revoked": list_key_names(key for each, key in backed_up.items() if each not in valid),
        "revisions": revisions,
        "warnings": warnings + history_warnings,
    }


def describe_differences(backed_up: Revision, current: Revision) -> Iterator[str]:
    """Yield a warning for what the cluster keeps, because the backup may have a leaked key or an outdated file."""
    if backed_up.text != current.text:
        yield "the cluster keeps its cluster file, which differs from the backup's; see: yrnode config show"
    digests = current.key_digests or {}
    has_other_key = any(old and digests.get(name, old) != old for name, old in (backed_up.key_digests or {}).items())
    if has_other_key or backed_up.generated_key not in ("", current.generated_key):
        yield "the cluster keeps its own API key, which differs from the backup's; clients with that one get 401"


def select_lacking_revisions(
    backed_up: Sequence[Revision], known: Sequence[Revision], in_use: Collection[str]
) -> list[Revision] | None:
    """Select the revisions of a backup that the history lacks, and would keep.

    Return None if the cluster has given their numbers to others. That is tolerated only for revision 1, with which
    a rebuild may have begun. While that is `in_use`, it keeps its number, by which the status names it.
    """
    own = {each.id for each in known}
    taken = {each.number for each in known if each.number > 1 or each.id in in_use}
    shared = {each.number for each in backed_up if each.id in own}
    highest = max(each.number for each in backed_up)
    if any(1 < number <= highest for number in taken - shared):
        return None
    new = [each for each in backed_up if each.number not in taken and each.id not in own]
    old = list_old_revisions(sorted(own | {each.id for each in new}), ())
    return [each for each in new if each.id not in old]


async def _merge_history(sync: RevisionSync, records: ClusterRecords, requester: Requester) -> tuple[int, list[str]]:
    """Return the number of added revisions, and warnings.

    If a rebuild has begun with revision 1, its file gets the number after the backup's, which restarts nothing.
    """
    known = await list_revisions(sync)
    in_use = list_needed_revisions(sync.node_state.create_snapshot(0.0))
    lacking = select_lacking_revisions(records.revisions, known, in_use)
    if lacking is None:
        return 0, ["the history stays as it is, because the cluster has other revisions with the backup's numbers"]
    current = sync.library.current.revision
    highest = max((each.number for each in lacking), default=0)
    if current.number <= highest:
        request = ApplyRequest(current.text, name_revision(current.id), compared=current.id)
        await apply_revision(sync, request, requester, follows=highest)
    await _store_revisions(sync, lacking)
    return len(lacking), []


async def _store_revisions(sync: RevisionSync, revisions: Sequence[Revision]) -> None:
    try:
        async with sync.lock:
            for revision in revisions:
                # A text that this version cannot parse may have secrets, and stays on this node.
                with contextlib.suppress(UsageError):
                    if await asyncio.to_thread(sync.may_store_text, revision):
                        await sync.store.restore_text(revision)
                await asyncio.to_thread(sync.library.files.save_text, revision)
    except (OSError, StoreError) as e:
        raise RequestRejected(f"restore: the history cannot be saved: {e}; run this command again") from None
