"""Load the revisions that this node needs, follow the current one, and write back what etcd has lost."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from yrnode import __version__
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_security import uses_default_tls
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import CONFIG, EventType
from yrnode.model.message import Message
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import (
    FIRST_READING,
    Revision,
    find_reading,
    get_number,
    list_hashes,
    name_revision,
    split_id,
)
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rank_keys import load_with_keys
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.node.revisions.validation import RevisionValidator
from yrnode.policy.cluster.replacements import choose_usable_replacements
from yrnode.policy.revisions import current as policy
from yrnode.programs.known_secrets import find_secret_comment, find_secret_key
from yrnode.store import codec
from yrnode.store.errors import StoreError
from yrnode.store.revisions import RevisionStore
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import FAILURES
from yrnode.util.timing import Backoff, wait_for_event

log = logging.getLogger("yrnode.node")

MIN_RETRY_DELAY_S = 0.5
MAX_RETRY_DELAY_S = 10.0
MAX_REPORTED_REPLACEMENTS = 3
RETURN_TIME_S = 3.0
"""How long running daemons may need to connect to an etcd that has started empty."""


@dataclass
class RevisionSync:
    """Exchanges revisions between etcd and the library. `get_connection`: changes when etcd may have lost data."""

    library: RevisionLibrary
    store: RevisionStore
    events: EventLog
    validator: RevisionValidator
    get_connection: Callable[[], object]

    def __post_init__(self) -> None:
        self.node_state = self.library.node_state
        self.lock = asyncio.Lock()
        """Held while the library changes."""
        self._wake = asyncio.Event()
        self._inputs: object = None
        self._acceptance: object = None
        self._seen_in_etcd: dict[str, object] = {}
        """By revision: the connection over which its text was last found in etcd."""
        self._task = background.start_task("revisions", self._run)

    @property
    def trusts_etcd(self) -> bool:
        return is_etcd_trusted(self.library.current.cluster)

    def follow_cluster(self, snapshot: Snapshot) -> None:
        """Save the state of the revisions, and wake the task that loads them if needed. Each reconcile calls this."""
        self.library.save_state()
        self.validator.follow_cluster(snapshot)
        needed = policy.list_needed_revisions(snapshot)
        should_store = policy.should_store_current(snapshot)
        inputs = (
            needed,
            should_store,
            snapshot.revisions.check,
            snapshot.cluster.current_revision,
            choose_usable_replacements(snapshot),
            snapshot.cluster_synced,
            self.get_connection(),
        )
        if inputs != self._inputs:
            self._inputs = inputs
            self._wake.set()

    async def _run(self) -> None:
        backoff = Backoff(MIN_RETRY_DELAY_S, MAX_RETRY_DELAY_S)
        while True:
            self._wake.clear()
            if await self._synchronize():
                backoff.reset()
                await self._wake.wait()
                continue
            await wait_for_event(self._wake, backoff.next_s())

    async def _synchronize(self) -> bool:
        """Return False if something has to be tried again."""
        try:
            async with self.lock:
                is_placed = await self._follow_replacements()
                snapshot = self.node_state.create_snapshot(0.0)
                with (
                    FAILURES.attempt("save the revisions", OSError),
                    self.node_state.rejected_writes.observe("the revisions"),
                ):
                    is_stored = snapshot.cluster.current_revision is not None
                    await self.load_revisions(policy.choose_current(snapshot), is_stored=is_stored)
                    if self._awaits_other_nodes(snapshot):
                        return False
                    await self._write_back()
        except (StoreError, OSError) as e:
            log.info("cannot synchronize the revisions: %s", e)
            return False
        has_failed_script = any(loaded.error for loaded in self.library.loaded.values())
        # The sources give only the current keys, so it would not help to read them again for an old revision.
        with_new_keys = (
            self.library.current,
            *(each for each in self.library.loaded.values() if each.revision.keys_from),
        )
        lacks_keys = any(each.lacking_keys for each in with_new_keys)
        return is_placed and not has_failed_script and not lacks_keys and not self.node_state.revisions.unavailable

    def _awaits_other_nodes(self, snapshot: Snapshot) -> bool:
        """Whether it is too early to take the cluster for a new one. Only this node's disk may be empty."""
        if not snapshot.revisions.is_provisional or not policy.should_store_current(snapshot):
            return False
        is_complete = self.library.current.cluster.nodes.keys() <= {snapshot.node_name, *snapshot.cluster.nodes}
        return not is_complete and time.monotonic() - snapshot.etcd_status_since < RETURN_TIME_S

    async def _follow_replacements(self) -> bool:
        """Return False if the revisions cannot be rendered with them."""
        own = self.node_state.revisions.replacements
        chosen = choose_usable_replacements(self.node_state.create_snapshot(0.0))
        if chosen is own:
            return True
        if problem := await self.library.use_replacements(chosen):
            log.warning("cannot follow the replacement of %s: %s", chosen.history[-1].old, problem)
            FAILURES.add("follow the replacement of a node", problem)
            return False
        FAILURES.end("follow the replacement of a node")
        # A node that joins later does not report the whole past.
        for step in [step for step in chosen.history if step not in own.history][-MAX_REPORTED_REPLACEMENTS:]:
            reason = Reason.OPERATOR if step.requested_by else Reason.NODE_LOST
            self.events.emit(step.old, EventType.NODE_REPLACED, Cause(reason, step.describe()))
        return True

    async def load_revisions(self, chosen: str, *, is_stored: bool = True) -> None:
        """Load what is needed, and make `chosen` the current revision if it can be used. `is_stored`: in etcd."""
        library = self.library
        before = self.node_state.revisions
        needed = policy.list_needed_revisions(self.node_state.create_snapshot(0.0))
        loaded, unavailable = await self._load_needed(needed | {chosen})
        # The first revision may be this node's file too, if it has started before the others.
        is_first = get_number(chosen) == 1 and self.node_state.cluster.current_id == chosen
        has_marks = library.current.revision.is_secured or library.current.revision.is_filtered
        is_guessed = before.is_provisional or (is_first and has_marks)
        if is_guessed and chosen == before.current and chosen in loaded:
            revision = self._copy_defaults(loaded[chosen].revision)
            if revision != loaded[chosen].revision:
                await asyncio.to_thread(library.files.save_text, revision)
                loaded[chosen] = await asyncio.to_thread(load_with_keys, library.renderer, revision)
        prepared = await library.prepare_revisions(chosen, loaded, unavailable)
        if prepared.current != chosen or not policy.should_make_current(chosen, before, is_stored=is_stored):
            library.use_revisions(prepared)
            return
        if before.is_provisional and not chosen.endswith(list_hashes(library.current.revision.text)):
            await self._save_revisions_of_file()
        await library.make_current(prepared, self.validator.file_hashes)
        self._report_current(library.current.revision, before)

    async def _load_needed(self, needed: Iterable[str]) -> tuple[dict[str, LoadedRevision], dict[str, str]]:
        """Return by ID the loaded revisions, and why the others cannot be loaded. Failed scripts run again."""
        loaded = {}
        unavailable = {}
        # One with the keys of another revision is made from the saved texts of both.
        for revision_id in sorted(needed, key=lambda each: len(split_id(each))):
            known = self.library.loaded.get(revision_id)
            try:
                if known is None or known.error or known.lacking_keys:
                    revision = known.revision if known else await self._fetch_revision(revision_id)
                    known = await asyncio.to_thread(load_with_keys, self.library.renderer, revision)
                loaded[revision_id] = known
            except UsageError as e:
                problem = Message(
                    "yrnode {} cannot read it, and may need an upgrade: {}",
                    "yrnode {} 无法读取它，可能需要升级：{}",
                    __version__,
                    e.lines[0],
                )
                unavailable[revision_id] = self.node_state.redact(problem)
            except (RequestRejected, StoreError) as e:
                unavailable[revision_id] = str(e)
            except OSError as e:
                unavailable[revision_id] = Message(
                    "it cannot be saved: {}: {}", "无法保存：{}：{}", e.filename, e.strerror
                )
        return loaded, unavailable

    async def _fetch_revision(self, revision_id: str) -> Revision:
        """Read it from the disk, etcd or this node's file, and save it. RequestRejected if none has it."""
        library = self.library
        is_trusted = self.trusts_etcd
        if revision := await asyncio.to_thread(library.files.load_text, revision_id):
            return revision
        connection = self.get_connection()
        if is_trusted and (revision := await self.store.read_revision(revision_id)):
            self._seen_in_etcd[revision_id] = connection
        if revision is None:
            text = await self.validator.read_own_file()
            reading = find_reading(text, revision_id) or FIRST_READING
            stored = self.node_state.cluster.current_revision
            revision = Revision(get_number(revision_id), text, reading=reading)
            if stored and stored.id == revision_id:
                key = stored.generated_key if is_trusted else ""
                revision = replace(revision, hash_seeds=stored.hash_seeds, generated_key=key)
            revision = self._copy_defaults(revision)
        if revision.id != revision_id:
            if is_trusted:
                raise RequestRejected("its text is neither in etcd nor in this node's file; run yrnode apply")
            raise RequestRejected("it was not applied on this node; run yrnode apply")
        await asyncio.to_thread(library.files.save_text, revision)
        return revision

    def _copy_defaults(self, revision: Revision) -> Revision:
        """Copy `guards_entry`, `is_secured`, `is_filtered` and the digests of the API keys from the current revision.

        This node's own file does not show with which defaults and keys the cluster has run.
        """
        own = self.library.current
        source = self.node_state.cluster.current_revision or own.revision
        # Where the mark decides on certificates, this connection has confirmed it. A restored value must not count.
        is_secured = own.revision.is_secured if uses_default_tls(own.cluster) else source.is_secured
        if source.id == revision.id and source.key_digests:
            revision = replace(revision, key_digests=source.key_digests).add_key_digests(revision.key_digests)
        # A node with an empty disk may have taken the cluster for a new one. The running processes lack the filter.
        has_run_without = revision.id == own.revision.id and not own.revision.is_filtered
        is_filtered = source.is_filtered and (self.node_state.revisions.is_provisional or not has_run_without)
        return replace(revision, guards_entry=source.guards_entry, is_secured=is_secured, is_filtered=is_filtered)

    async def _save_revisions_of_file(self) -> None:
        """Save the stored revisions that have the same text as the current one.

        The file of a node with an empty disk may be an earlier revision, and then does not count as an edit.
        """
        for revision in await self.store.list_revisions():
            if revision.text == self.library.current.revision.text:
                await asyncio.to_thread(self.library.files.save_text, revision)

    def _report_current(self, revision: Revision, before: RevisionView) -> None:
        if revision.id != before.current:
            replaced = (
                Message("this node's file", "本节点的文件")
                if before.is_provisional
                else name_revision(before.current)
            )
            if not before.is_provisional and revision.number == get_number(before.current):
                replaced = Message("another one with this number, which etcd has lost", "etcd 已丢失的同号修订版本")
            message = Message(
                "revision {} replaces {}; applied by {}",
                "修订版本 {} 取代{}；由 {} 应用",
                revision.number,
                replaced,
                revision.applied_by or "?",
            )
            self.events.emit(CONFIG, EventType.REVISION_CURRENT, Cause(Reason.OPERATOR, message))

    async def _write_back(self) -> None:
        snapshot = self.node_state.create_snapshot(0.0)
        connection = self.get_connection()
        current = self.library.current
        if policy.should_store_current(snapshot):
            await asyncio.to_thread(self.library.files.save_text, current.revision)
            is_written = await self.store.make_current(
                current.revision, snapshot.cluster, with_text=self._may_store(current), with_key=self.trusts_etcd
            )
            if is_written and not snapshot.revisions.is_provisional:
                stored = snapshot.cluster.current_revision
                found = name_revision(stored.id) if stored else "none"
                message = Message(
                    "revision {} is current; etcd had {}",
                    "当前为修订版本 {}；etcd 中原为{}",
                    current.revision.number,
                    found,
                )
                self.events.emit(CONFIG, EventType.REVISION_RESTORED, Cause(Reason.RECOVERED, message))
        if not snapshot.cluster_synced or snapshot.revisions.is_provisional:
            return
        check = snapshot.revisions.check
        if check.revision and not check.has_findings and self._acceptance != (check.revision, connection):
            await self.store.write_acceptance(snapshot.node_name, check.revision)
            self._acceptance = check.revision, connection
        for revision_id in policy.list_needed_revisions(snapshot) & self.library.loaded.keys():
            loaded = self.library.loaded[revision_id]
            if self._seen_in_etcd.get(revision_id) != connection and self._may_store(loaded):
                await self.store.restore_text(loaded.revision)
                self._seen_in_etcd[revision_id] = connection

    def may_store_text(self, revision: Revision) -> bool:
        """Whether etcd may get a revision that is not loaded. The call blocks, and raises UsageError."""
        return self._may_store(LoadedRevision(revision, self.library.renderer.parse_revision(revision)))

    def _may_store(self, loaded: LoadedRevision) -> bool:
        if loaded.revision.keys_from or (loaded.revision.generated_key and not self.trusts_etcd):
            return False
        return not find_storage_problem(loaded.revision, loaded.cluster, self.library.current.cluster)

    async def close(self) -> None:
        await background.cancel_tasks(self._task)
        await self.validator.close()
        self.library.save_state()


def is_etcd_trusted(cluster: Cluster) -> bool:
    """Whether etcd is a source of revisions and named keys, and gets the generated API key.

    A single node has all of them itself, and every user of its host may have used its etcd, also before `--secure`.
    """
    has_chosen_protection = cluster.etcd.is_protected and not cluster.has_own_certificates
    return has_chosen_protection or bool(cluster.etcd.external) or not cluster.has_one_node


def find_storage_problem(revision: Revision, cluster: Cluster, current: Cluster) -> str:
    """Return why the text must not be written to etcd. The nodes can still start with it as their first file."""
    try:
        codec.encode(revision)
    except codec.InvalidValueError:
        return f"it needs more than {codec.MAX_REVISION_BYTES // 1024} KB in etcd; shorten it"
    if current.etcd.is_protected:
        return ""
    key = find_secret_key(cluster.model_dump(mode="json")) or find_secret_comment(revision.text)
    advice = "set it in a script of env_from"
    if key == "notify.proxy":
        advice = "set https_proxy in the environment of the daemon"
    elif key.startswith("notify.") or "webhook" in key:
        advice = "put it into a file, and name that in url_file or secret_file"
    return key and f"{key}: it is a secret, and every client of this etcd could read it; {advice}"
