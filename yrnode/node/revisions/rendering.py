"""Turn the text of a revision into layouts and the components of this node. The calls block: they run scripts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from yrnode.compat.migration.revision_text import parse_revision_text
from yrnode.config import layout
from yrnode.config.bare_proxy import has_bare_proxy
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_access import needs_warning
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.load import ClusterFile, parse_cluster_file
from yrnode.config.local_node import find_interface
from yrnode.config.paths import GENERATED_KEY_FILE
from yrnode.config.port_filter import is_left_unfiltered
from yrnode.config.replacements import apply_replacements, build_spare_settings, count_included, list_effective
from yrnode.config.routed_groups import build_router_layout
from yrnode.config.stored_values import assign_hash_seeds, assign_key_digests
from yrnode.model.errors import UsageError
from yrnode.model.rendered import RenderedRevision, RestartSettings
from yrnode.model.replacement import Replacement, Replacements
from yrnode.model.revision import Revision, name_revision
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec import environment
from yrnode.programs.base.spec.copied_datasystem import find_copied_datasystem
from yrnode.programs.base.spec.datasystem_release import select_release
from yrnode.programs.base.spec.host import Host
from yrnode.programs.health_checks import reject_unknown_checks
from yrnode.programs.key_sources import get_daemon_key
from yrnode.programs.registry import PROGRAMS
from yrnode.programs.rollout_targets import RevisionSettings, build_group_layouts, select_revision_settings
from yrnode.programs.saved_keys import UNKNOWN_KEYS, digest_keys, keep_keys, load_saved_keys
from yrnode.programs.specs import build_specs, collect_client_keys, evaluate_engine_env


@dataclass(frozen=True)
class LoadedRevision:
    """A revision with its parsed cluster file.

    `engine_env`: after the scripts of `env_from`. With an `error`, it may lack their variables.
    `own_keys`: the API keys of its groups that this node has found in their sources.
    `source_keys`, `file_times`: what the sources of its API keys gave when it was loaded, and their files' times.
    """

    revision: Revision
    cluster: Cluster
    engine_env: Mapping[str, str] = field(default_factory=dict)
    error: str = ""
    own_keys: tuple[tuple[str, ...], ...] = field(default=(), repr=False)
    source_keys: Mapping[str, str] = field(default_factory=dict)
    file_times: Mapping[Path, int] = field(default_factory=dict)

    @property
    def passes_on_filter(self) -> bool:
        """`Revision.is_filtered` of the next revision."""
        return self.revision.is_filtered or self.cluster.network.filter

    @property
    def uses_generated_key(self) -> bool:
        return digest_keys([self.revision.generated_key]) in (self.revision.key_digests or {}).values()

    @property
    def lacking_keys(self) -> dict[str, str]:
        """For each group whose API keys this node needs and has never had: a message."""
        groups = self.cluster.groups
        advice = "give all nodes the same one; for a key in its own environment, restart yrnode"
        return {
            name: f"{name} needs the key {groups[name].keys.digest}, but this node has {own or 'none'}; {advice}"
            for name, own in self.source_keys.items()
            if groups[name].keys.kept == UNKNOWN_KEYS
        }

    def select_settings(self, current: LoadedRevision) -> RevisionSettings:
        """Return the settings that a rollout compares."""
        merged = merge_current_keys(self.cluster, current.cluster)
        return select_revision_settings(merged, current.cluster.active_nodes, self.revision.scripts_changed_in)


@dataclass(frozen=True)
class Renderer:
    """Parses and renders revisions for one node.

    `file`: this node's cluster file, where relative paths begin. `caller_env`: yrnode's own environment.
    """

    file: str
    node: str
    state_dir: Path
    caller_env: Mapping[str, str]
    replacements: Replacements = field(default_factory=Replacements)

    @property
    def _base(self) -> Path:
        return Path(self.file).absolute().parent

    @property
    def own_key(self) -> str | None:
        """The API key in yrnode's own environment."""
        return get_daemon_key(self.caller_env)

    def parse_file(self, revision: Revision, name: str) -> ClusterFile:
        """Parse the text of a revision, which messages call `name`. Raises UsageError."""
        return parse_revision_text(revision, name, self._base)

    def interpret_text(self, new: Revision, known: Sequence[Revision], name: str) -> Revision:
        """Return the revision with the meaning of its text: that of the last `known` one that has it, or today's.

        `known` ends with the current revision. `name`: for messages. Raises UsageError.
        """
        if stored := next((each for each in reversed(known) if each.text == new.text), None):
            return replace(new, reading=stored.reading, guards_entry=stored.guards_entry)
        found = parse_cluster_file(new.text.encode(), name, self._base)
        return replace(new, reading=found.reading, guards_entry=True)

    def parse_text(self, revision: Revision, name: str) -> Cluster:
        """Return its values as they are written. `name`: for messages. Raises UsageError."""
        cluster = self.parse_file(revision, name).cluster
        reject_unknown_checks(cluster)
        return cluster

    def parse_placed(self, revision: Revision, name: str) -> Cluster:
        """Return its values with the replacements of nodes and the seeds. `name`: for messages. Raises UsageError."""
        placed = apply_replacements(self.parse_text(revision, name), revision, self.replacements)
        placed = assign_key_digests(placed, revision)
        return assign_hash_seeds(placed, revision.hash_seeds).with_generated_key(revision.generated_key)

    def parse_revision(self, revision: Revision) -> Cluster:
        """Return the cluster of a revision, as this node runs it. Raises UsageError."""
        return self.keep_state_dir(self.parse_placed(revision, name_revision(revision.id)))

    def mark_replacements(self, new: Revision, present: Cluster, name: str) -> Revision:
        """Record in a new revision how many its text includes. `name`: for messages. Raises UsageError."""
        if not self.replacements.history:
            return new
        written = self.parse_text(new, name)
        return replace(new, replacements=count_included(written, new, self.replacements, present))

    def list_replacements(self, revision: Revision) -> tuple[Replacement, ...]:
        """Return those that apply to it. Raises UsageError."""
        if not self.replacements.history:
            return ()
        written = self.parse_text(revision, name_revision(revision.id))
        return tuple(list_effective(written, revision, self.replacements))

    def keep_state_dir(self, cluster: Cluster) -> Cluster:
        """Return the cluster with this node's `state_dir` where the daemon has found it."""
        has_node = self.node in cluster.nodes
        if not has_node or layout.get_node_directories(cluster, self.node).state_dir == self.state_dir:
            return cluster
        own = cluster.nodes[self.node].model_copy(update={"state_dir": self.state_dir})
        return cluster.model_copy(update={"nodes": {**cluster.nodes, self.node: own}})

    def load_revision(self, revision: Revision, cluster: Cluster | None = None) -> LoadedRevision:
        """Evaluate `env_from`. `cluster`: if it is parsed already. UsageError if the text is invalid."""
        cluster = cluster or self.parse_revision(revision)
        env = environment.filter_environment(self.caller_env, engine=True)
        if errors := find_world_writable_files(*cluster.env_scripts):
            return LoadedRevision(revision, cluster, env, errors[0])
        try:
            engine_env = evaluate_engine_env(cluster, cluster.env_from, env, self.own_key)
        except UsageError as e:
            return LoadedRevision(revision, cluster, env, e.lines[0])
        return self.keep_keys(LoadedRevision(revision, cluster, engine_env))

    def keep_keys(self, loaded: LoadedRevision) -> LoadedRevision:
        """Return it with the API keys of its revision, as far as this node has them."""
        cluster = assign_key_digests(loaded.cluster, loaded.revision)
        saved = load_saved_keys(self.state_dir).add(loaded.own_keys)
        return replace(loaded, cluster=keep_keys(cluster, loaded.engine_env, saved))

    def create_host(self, loaded: LoadedRevision, current: Cluster) -> Host:
        cluster = select_release(merge_current_keys(loaded.cluster, current), self.caller_env)
        own = cluster.nodes[self.node]
        nic = own.nic or find_interface(own.address)
        copied = find_copied_datasystem(cluster, self.caller_env)
        return Host(cluster, self.node, self.caller_env, loaded.engine_env, nic, copied)

    def create_key_host(self, loaded: LoadedRevision) -> Host:
        """Return a host with only what its API keys depend on."""
        return Host(loaded.cluster, self.node, self.caller_env, loaded.engine_env)

    def render_revision(
        self, loaded: LoadedRevision, current: LoadedRevision, others: Iterable[LoadedRevision] = ()
    ) -> RenderedRevision:
        """Build the layouts of a revision, and this node's components.

        `others`: further revisions that may have this node. Raises UsageError if the components cannot be built.
        """
        known = (loaded, current, *others)
        own = next((each for each in known if self.node in each.cluster.active_nodes), None)
        rendered = replace(render_layouts(loaded, current), replacements=self.list_replacements(loaded.revision))
        if loaded.uses_generated_key:
            rendered = replace(rendered, generated_key_file=str(self.state_dir / GENERATED_KEY_FILE))
        if own is None:
            return rendered
        if not loaded.error and any(self._runs_relay(each.cluster) for each in known):
            rendered = replace(rendered, api_keys=collect_client_keys(loaded.cluster, loaded.engine_env))
        if own is loaded:
            specs = build_specs(self.create_host(loaded, current.cluster), with_dormant=True)
        else:
            specs = self._build_joining_specs(loaded.cluster, own, current.cluster)
        return replace(rendered, specs=tuple(specs))

    def _runs_relay(self, cluster: Cluster) -> bool:
        router = cluster.router
        return router is not None and router.relay is not None and self.node in router.all_nodes

    def _build_joining_specs(self, running: Cluster, own: LoadedRevision, current: Cluster) -> list[ComponentSpec]:
        """Return the components that join a target although its `running` revision lacks this node.

        `own` has the node.
        """
        specs = []
        for program in PROGRAMS.values():
            if copy_settings := program.rollout.copy_settings:
                joining = replace(own, cluster=copy_settings(running, own.cluster))
                specs += build_specs(self.create_host(joining, current), [program], with_dormant=True)
        return specs


def render_layouts(loaded: LoadedRevision, current: LoadedRevision) -> RenderedRevision:
    """Render the layouts and digests, which do not depend on the host."""
    cluster = merge_current_keys(loaded.cluster, current.cluster)
    nodes = tuple(loaded.cluster.nodes)
    old = loaded.select_settings(current)
    new = old if loaded is current else current.select_settings(current)
    digests = old.compute_digests()
    restarts = cluster.restarts
    return RenderedRevision(
        specs=(),
        nodes=tuple(dict.fromkeys((*layout.list_etcd_nodes(cluster)[:1], *nodes))),
        layouts=build_group_layouts(cluster, current.cluster.active_nodes, current.cluster, digests),
        digests=digests,
        router=build_router_layout(cluster),
        changes={name: old.list_changes(name, new) for name in {**old.by_target, **new.by_target}},
        targets={name: settings.target for name, settings in old.by_target.items()},
        settings=RestartSettings(
            max_delay_s=restarts.max_delay,
            group_max_delay_s=restarts.group_max_delay,
            restart_limit=restarts.limit,
            network_timeout_s=cluster.network.timeout,
            recovery_timeout_s=restarts.recovery_timeout,
            only_exits=restarts.only_exits,
        ),
        etcd_nodes=layout.list_etcd_nodes(loaded.cluster),
        is_etcd_open=needs_warning(cluster),
        is_entry_open=bool(cluster.router and cluster.router.is_left_open),
        has_open_ports=is_left_unfiltered(cluster),
        has_bare_proxy=has_bare_proxy(cluster),
        key_digests=loaded.revision.key_digests or {},
        lacking_keys=loaded.lacking_keys,
        is_guarded=bool(cluster.router and not cluster.router.is_open),
        shares_prefix_cache=cluster.share_prefix_cache,
        has_certificates=cluster.etcd.tls is not None and cluster.etcd.tls.cert is not None,
        is_secured=cluster.is_secured,
        is_filtered=loaded.revision.is_filtered,
        error=loaded.error,
        spares=build_spare_settings(cluster),
        image=cluster.deploy.image or "",
    )
