"""The revisions that this daemon has loaded, and their copies on its disk."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace

from yrnode.config.cluster import Cluster
from yrnode.config.fixed_keys import list_fixed_changes
from yrnode.config.paths import GENERATED_KEY_FILE
from yrnode.config.running_cluster import combine_revisions
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.layout import ROUTER
from yrnode.model.rendered import RenderedRevision
from yrnode.model.replacement import Replacements
from yrnode.model.revision import Revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions, hash_scripts
from yrnode.node.revisions.installation import set_current_revision
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.state import NodeState
from yrnode.process.paths import read_text
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.programs.saved_keys import save_keys
from yrnode.store.revisions import list_old_revisions
from yrnode.util import threads
from yrnode.util.failure_counts import FAILURES
from yrnode.util.synced_files import replace_file
from yrnode.util.threads import Lane


@dataclass(frozen=True)
class RevisionSet:
    """The revisions that a node needs, each rendered with the fixed and live keys of `current`. All are by ID."""

    current: str
    loaded: Mapping[str, LoadedRevision]
    rendered: Mapping[str, RenderedRevision]
    unavailable: Mapping[str, str]
    """Why a revision cannot be used."""


class RevisionLibrary:
    """The only writer of the loaded revisions and of the current one, in `NodeState.revisions` and on the disk.

    Its coroutines must not run at the same time: their callers hold `RevisionSync.lock`.
    """

    def __init__(
        self, renderer: Renderer, node_state: NodeState, secrets: KnownSecrets, loaded: Mapping[str, LoadedRevision]
    ) -> None:
        self.renderer = renderer
        self.node_state = node_state
        self.files = RevisionFiles(renderer.state_dir)
        self.saved = self.files.load_state()
        self.loaded = loaded
        """The loaded revisions by ID. The mapping is replaced and never changed in place, because threads read it."""
        self.scripts_digest = ""
        self.next_current = ""
        """Saved as the current revision, although this daemon does not use it yet."""
        self._secrets = secrets
        self._saving: tuple[SavedRevisions, Future[None]] | None = None
        self._lane = Lane()
        self._running: tuple[object, object, Cluster] | None = None

    @property
    def current(self) -> LoadedRevision:
        return self.loaded[self.node_state.revisions.current]

    def render_revisions(
        self, loaded: Mapping[str, LoadedRevision], current: str, renderer: Renderer | None = None
    ) -> RevisionSet:
        """Render the loaded revisions, list those that cannot be rendered, and save their keys. The call blocks."""
        renderer = renderer or self.renderer
        rendered = {}
        unavailable = {}
        for revision_id, revision in loaded.items():
            try:
                rendered[revision_id] = renderer.render_revision(revision, loaded[current], loaded.values())
                api_keys = (key for keys in rendered[revision_id].api_keys.values() for key in keys)
                self._secrets.add_secrets(revision.cluster, self.renderer.file, rendered[revision_id].specs, api_keys)
            except (UsageError, ValueError) as e:
                unavailable[revision_id] = self._secrets(str(e).splitlines()[0])
        self._save_keys(loaded.values())
        self._save_generated_key(loaded[current])
        usable = {name: found for name, found in loaded.items() if name in rendered or name == current}
        return RevisionSet(current, usable, rendered, unavailable)

    def _save_keys(self, loaded: Collection[LoadedRevision]) -> None:
        """Save the API keys, and then the digests that this node has added to the saved revisions."""
        used = {digest for each in loaded for digest in (each.revision.key_digests or {}).values()}
        keys = (keys for each in loaded for keys in each.own_keys)
        save_keys(self.renderer.state_dir, keys, used, self.renderer.own_key, is_first_start=not self.saved.current)
        saved = self.files.list_ids()
        for revision in (each.revision for each in loaded if each.revision.id in saved):
            with contextlib.suppress(OSError):
                self.files.save_text(revision)

    def _save_generated_key(self, current: LoadedRevision) -> None:
        """Write the generated key to a file for the operator, or remove that file if the revision has no such key."""
        file, key = self.renderer.state_dir / GENERATED_KEY_FILE, current.revision.generated_key
        with contextlib.suppress(OSError), FAILURES.attempt(f"save {file}", OSError):
            if not key:
                file.unlink(missing_ok=True)
            elif read_text(file).strip() != key:
                replace_file(file, f"{key}\n".encode())

    async def prepare_revisions(
        self, chosen: str, loaded: dict[str, LoadedRevision], unavailable: dict[str, str]
    ) -> RevisionSet:
        """Render them with `chosen` as the current revision, or with the present one if `chosen` cannot be used."""
        view = self.node_state.revisions
        is_other = chosen in loaded and chosen != view.current
        if is_other and (keys := list_fixed_changes(self.current.cluster, loaded[chosen].cluster)):
            advice = "stop yrnode here and start it again"
            unavailable[chosen] = f"it has a different {keys[0]} than yrnode was started with; {advice}"
            self.next_current = chosen
            del loaded[chosen]
        current = chosen if chosen in loaded else view.current
        if current == view.current and loaded == self.loaded and loaded.keys() == view.rendered.keys():
            return RevisionSet(current, loaded, view.rendered, unavailable)
        prepared = await asyncio.to_thread(self.render_revisions, loaded, current)
        unavailable |= prepared.unavailable
        if current in prepared.unavailable:
            prepared = await asyncio.to_thread(self.render_revisions, loaded, view.current)
            # Otherwise it would block `apply` and the next daemon. Its scripts run again with the next attempt.
            self.next_current = ""
        return replace(prepared, unavailable=unavailable)

    async def use_replacements(self, replacements: Replacements) -> str:
        """Read all revisions again with these. Return why that is not possible, or an empty string.

        A revision that fails becomes unavailable, unless it is the current one or that of a component here.
        """
        renderer = replace(self.renderer, replacements=replacements)
        prepared = await asyncio.to_thread(self._read_again, renderer)
        view = self.node_state.revisions
        targets = (component.spec.rollout_target for component in self.node_state.components.values())
        for revision in (view.current, *(view.installed.get(target, "") for target in targets)):
            if revision in prepared.unavailable:
                return prepared.unavailable[revision]
        self.renderer = renderer
        self.node_state.revisions = replace(view, replacements=replacements)
        self.use_revisions(replace(prepared, unavailable={**view.unavailable, **prepared.unavailable}))
        return ""

    def _read_again(self, renderer: Renderer) -> RevisionSet:
        loaded = {
            key: renderer.keep_keys(replace(old, cluster=renderer.parse_revision(old.revision)))
            for key, old in self.loaded.items()
        }
        return self.render_revisions(loaded, self.node_state.revisions.current, renderer)

    def use_revisions(self, prepared: RevisionSet) -> None:
        state = self.node_state
        self.loaded = prepared.loaded
        state.revisions = replace(state.revisions, rendered=prepared.rendered, unavailable=prepared.unavailable)
        state.wake.set()

    async def make_current(self, prepared: RevisionSet, file_hashes: tuple[str, ...]) -> None:
        """Make a prepared revision the current one.

        The text is saved first. Then all state changes without a wait, so no reconcile sees a part of it.
        """
        await asyncio.to_thread(self._save_texts, prepared, file_hashes)
        set_current_revision(self.node_state, prepared.current, prepared.rendered)
        self.next_current = ""
        self.use_revisions(prepared)

    def _save_texts(self, prepared: RevisionSet, file_hashes: tuple[str, ...]) -> None:
        """Save the new text and remove old ones.

        That of this node's file stays, because the file would count as edited otherwise.
        """
        old = self.current
        new = prepared.loaded[prepared.current]
        self.files.save_text(new.revision)
        if old.cluster.etcd != new.cluster.etcd or self.renderer.node not in new.cluster.nodes:
            # A later daemon needs it, also if it was only this node's file.
            self.files.save_text(old.revision)
        self.scripts_digest = hash_scripts(new.cluster.env_scripts)
        for revision_id in list_old_revisions(self.files.list_ids(), prepared.loaded):
            if not revision_id.endswith(file_hashes):
                self.files.remove_text(revision_id)

    @contextlib.asynccontextmanager
    async def save_ahead(self, revision: Revision) -> AsyncIterator[None]:
        """Save it as the current revision before the block writes it to etcd. Otherwise an accepted change could
        vanish when etcd loses its last writes. OSError and RequestRejected take that back."""
        try:
            await asyncio.to_thread(self.files.save_text, revision)
            self.next_current = revision.id
            await threads.wait_until_done(save := self.save_state())
            save.result()
            yield
        except (OSError, RequestRejected):
            self.next_current = ""
            await threads.wait_until_done(self.save_state())
            await asyncio.to_thread(self.files.remove_text, revision.id)
            raise

    def has_edited_scripts(self, cluster: Cluster) -> bool:
        """Whether it has the scripts of the current revision, and one was edited since. Blocks."""
        scripts = cluster.env_scripts
        return scripts == self.current.cluster.env_scripts and hash_scripts(scripts) != self.scripts_digest

    def get_running_cluster(self) -> Cluster:
        """Return the cluster with each target as in the revision that it runs.

        It is the same object until the revision of a target changes.
        """
        revisions = self.node_state.revisions
        assigned = {ROUTER: revisions.router_revision, **revisions.assigned}
        router_nodes = self.node_state.router_layout.nodes
        inputs = assigned, router_nodes
        if self._running is None or self._running[0] is not revisions.rendered or self._running[1] != inputs:
            clusters = {name: self.loaded.get(revision, self.current).cluster for name, revision in assigned.items()}
            running = combine_revisions(self.current.cluster, clusters, router_nodes)
            self._running = revisions.rendered, inputs, running
        return self._running[2]

    def save_state(self) -> Future[None]:
        """Begin to save which revisions are in use, unless exactly that is saved or being saved."""
        revisions = self.node_state.revisions
        renderer = self.renderer
        current = self.next_current or ("" if revisions.is_provisional else revisions.current)
        is_accepted = current and revisions.check.revision and not revisions.check.problem
        state = SavedRevisions(
            current,
            revisions.installed,
            revisions.rollouts,
            self.scripts_digest,
            renderer.file,
            renderer.node,
            revisions.check_limits,
            revisions.replacements,
            revisions.check.revision if is_accepted else self.saved.last_accepted,
        )
        latest, save = self._saving or (None, None)
        if save is None or latest != state or (save.done() and save.exception()):
            save = self._lane.submit(self._write_state, state)
            self._saving = state, save
            threads.call_when_done(save, lambda: None if save.exception() else self.node_state.wake.set())
        return save

    def _write_state(self, state: SavedRevisions) -> None:
        if state != self.saved:
            self.files.save_state(state)
            self.saved = state

    def is_saved(self, target: str) -> bool:
        """Whether a later daemon would adopt the target's processes with the right revision."""
        revisions = self.node_state.revisions
        is_installed = self.saved.installed.get(target) == revisions.installed.get(target)
        return is_installed and self.saved.replacements == revisions.replacements
