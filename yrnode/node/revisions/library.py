"""The revisions that this daemon has loaded, and their copies on its disk."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Future

from yrnode import threads
from yrnode.config.cluster import Cluster
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.layout import list_router_groups
from yrnode.model.errors import UsageError
from yrnode.model.layout import CACHE_GROUP, ROUTER
from yrnode.model.rendered import RenderedRevision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.state import NodeState
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.threads import Lane


class RevisionLibrary:
    """Keeps `NodeState.revisions` and the files in step. `loaded`: by ID; replaced, never changed in place.

    `next_current`: saved as the current revision, although this daemon does not use it yet.
    """

    def __init__(self, renderer: Renderer, node_state: NodeState, secrets: KnownSecrets) -> None:
        self.renderer = renderer
        self.node_state = node_state
        self._secrets = secrets
        self.files = RevisionFiles(renderer.state_dir)
        self.loaded: Mapping[str, LoadedRevision] = {}
        self.next_current = self.scripts_digest = ""
        self.saved = self.files.load_state()
        self._saving: tuple[SavedRevisions, Future[None]] | None = None
        self._lane = Lane()
        self._running: tuple[object, object, Cluster] | None = None

    @property
    def current(self) -> LoadedRevision:
        return self.loaded[self.node_state.revisions.current]

    def render_revisions(
        self, loaded: Mapping[str, LoadedRevision], current: str
    ) -> tuple[dict[str, RenderedRevision], dict[str, str]]:
        """Return by ID the rendered revisions, and why the others cannot be rendered. Blocks."""
        rendered = {}
        unavailable = {}
        for revision_id, revision in loaded.items():
            try:
                rendered[revision_id] = self.renderer.render_revision(revision, loaded[current])
                self._secrets.add_secrets(revision.cluster, self.renderer.file, rendered[revision_id].specs)
            except (UsageError, ValueError) as e:
                unavailable[revision_id] = self._secrets(str(e).splitlines()[0])
        return rendered, unavailable

    def get_running_cluster(self) -> Cluster:
        """The same object until the revision of a target changes."""
        revisions = self.node_state.revisions
        if (
            self._running is None
            or self._running[0] is not revisions.rendered
            or self._running[1] != revisions.assigned
        ):
            clusters = {
                target: self.loaded.get(revision, self.current).cluster
                for target, revision in revisions.assigned.items()
            }
            self._running = revisions.rendered, revisions.assigned, combine_revisions(self.current.cluster, clusters)
        return self._running[2]

    def save_state(self) -> Future[None]:
        """Begin to save which revisions are in use, unless exactly that is saved or being saved."""
        revisions = self.node_state.revisions
        renderer = self.renderer
        current = self.next_current or ("" if revisions.is_provisional else revisions.current)
        state = SavedRevisions(
            current,
            revisions.installed,
            revisions.rollouts,
            self.scripts_digest,
            renderer.file,
            renderer.node,
            revisions.check_limits,
            unknown_fields=self.saved.unknown_fields,
        )
        if (
            self._saving is None
            or self._saving[0] != state
            or (self._saving[1].done() and self._saving[1].exception())
        ):
            save = self._lane.submit(self._write_state, state)
            self._saving = state, save
            threads.call_when_done(save, lambda: None if save.exception() else self.node_state.wake.set())
        return self._saving[1]

    def _write_state(self, state: SavedRevisions) -> None:
        if state != self.saved:
            self.files.save_state(state)
            self.saved = state

    def is_saved(self, target: str) -> bool:
        """Whether a later daemon would adopt the target's processes with the right revision."""
        return self.saved.installed.get(target) == self.node_state.revisions.installed.get(target)


def combine_revisions(current: Cluster, by_target: Mapping[str, Cluster]) -> Cluster:
    """Return the current cluster, with each group, the cache and the router as in its own revision."""
    routed = by_target.get(ROUTER, current)
    groups = {name: routed.groups[name] for name in list_router_groups(routed)}
    groups |= {name: cluster.groups[name] for name, cluster in by_target.items() if name in cluster.groups}
    nodes = {name: node for cluster in (*by_target.values(), current) for name, node in cluster.nodes.items()}
    datasystem = by_target.get(CACHE_GROUP, current).datasystem
    parts = {"groups": groups, "nodes": nodes, "router": routed.router, "datasystem": datasystem}
    return merge_current_keys(current.model_copy(update=parts), current)
