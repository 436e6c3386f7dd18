"""Turn the text of a revision into layouts and the components of this node. The calls block: they run scripts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.first_defaults import fill_first_defaults
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.group import Group
from yrnode.config.layout import build_router_layout
from yrnode.config.load import parse_cluster_file
from yrnode.config.local_node import find_interface
from yrnode.config.ports import list_group_port_usages
from yrnode.config.target_settings import (
    Settings,
    compute_digests,
    diff_target_settings,
    select_target_settings,
)
from yrnode.host import environment
from yrnode.host.host import Host
from yrnode.model.errors import UsageError
from yrnode.model.layout import CACHE_GROUP, ETCD_COMPONENT, ROUTER, GroupLayout, name_service
from yrnode.model.rendered import RenderedRevision, RestartSettings
from yrnode.model.revision import Revision, name_revision
from yrnode.model.versions import SECOND_VERSION, is_before
from yrnode.policy.group.coupling import resolve_coupled_groups
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT
from yrnode.programs.health_checks import reject_unknown_checks
from yrnode.programs.specs import build_specs
from yrnode.programs.vllm.spec.block_format import compute_block_format


@dataclass(frozen=True)
class LoadedRevision:
    """`engine_env`: after the scripts of `env_from`, or without them if there is an `error`."""

    revision: Revision
    cluster: Cluster
    engine_env: Mapping[str, str] = field(default_factory=dict)
    error: str = ""

    def select_settings(self, current: LoadedRevision) -> dict[str, Settings]:
        """They are compared as by the yrnode that has applied `current`, so an upgrade makes no rollout pending."""
        merged = merge_current_keys(self.cluster, current.cluster)
        if is_before(current.revision.version, SECOND_VERSION):
            merged = fill_first_defaults(merged)
        return select_target_settings(merged, tuple(self.cluster.nodes), self.revision.scripts_changed_in)


@dataclass(frozen=True)
class Renderer:
    """`file`: this node's cluster file, where relative paths begin. `caller_env`: yrnode's own environment."""

    file: str
    node: str
    state_dir: Path
    caller_env: Mapping[str, str]

    def parse_text(self, text: str, name: str) -> Cluster:
        """`name`: for messages. Raises UsageError."""
        cluster = parse_cluster_file(text.encode(), name, Path(self.file).absolute().parent).cluster
        reject_unknown_checks(cluster)
        return cluster

    def parse_revision(self, revision: Revision) -> Cluster:
        """Raises UsageError."""
        return self.keep_state_dir(self.parse_text(revision.text, name_revision(revision.id)))

    def keep_state_dir(self, cluster: Cluster) -> Cluster:
        """`state_dir` stays where the daemon has found it."""
        if (
            self.node not in cluster.nodes
            or layout.get_node_directories(cluster, self.node).state_dir == self.state_dir
        ):
            return cluster
        own = cluster.nodes[self.node].model_copy(update={"state_dir": self.state_dir})
        return cluster.model_copy(update={"nodes": {**cluster.nodes, self.node: own}})

    def load_revision(self, revision: Revision, cluster: Cluster | None = None) -> LoadedRevision:
        """Source the scripts of `env_from`. `cluster`: if it is parsed already. UsageError if the text is invalid."""
        cluster = cluster or self.parse_revision(revision)
        env = environment.filter_environment(self.caller_env, engine=True)
        if errors := find_world_writable_files(*cluster.env_from):
            return LoadedRevision(revision, cluster, env, errors[0])
        try:
            return LoadedRevision(revision, cluster, environment.source_scripts(cluster.env_from, env))
        except UsageError as e:
            return LoadedRevision(revision, cluster, env, e.lines[0])

    def create_host(self, loaded: LoadedRevision, current: Cluster) -> Host:
        cluster = merge_current_keys(loaded.cluster, current)
        own = cluster.nodes[self.node]
        return Host(cluster, self.node, self.caller_env, loaded.engine_env, own.nic or find_interface(own.address))

    def render_revision(self, loaded: LoadedRevision, current: LoadedRevision) -> RenderedRevision:
        """UsageError if the components cannot be built."""
        has_node = self.node in loaded.cluster.nodes
        specs = build_specs(self.create_host(loaded, current.cluster)) if has_node else []
        return replace(render_layouts(loaded, current), specs=tuple(specs))


def render_layouts(loaded: LoadedRevision, current: LoadedRevision) -> RenderedRevision:
    """Render the layouts and digests, which do not depend on the host."""
    cluster = merge_current_keys(loaded.cluster, current.cluster)
    nodes = tuple(loaded.cluster.nodes)
    old = loaded.select_settings(current)
    new = current.select_settings(current)
    digests = compute_digests(cluster, old)
    restarts = cluster.restarts
    layouts = build_group_layouts(cluster, current.cluster, digests)
    if cluster.datasystem.enabled:
        layouts[CACHE_GROUP] = GroupLayout(nodes, digests[CACHE_GROUP])
    return RenderedRevision(
        (),
        tuple(dict.fromkeys((*layout.list_etcd_nodes(cluster)[:1], *nodes))),
        layouts,
        digests,
        build_router_layout(cluster),
        {target: diff_target_settings(old.get(target, {}), new.get(target, {})) for target in old | new},
        _list_component_nodes(cluster, nodes),
        RestartSettings(
            restarts.max_delay,
            restarts.group_max_delay,
            restarts.limit,
            cluster.network.timeout,
            restarts.recovery_timeout,
        ),
        loaded.error,
        needed_by={name_service(key): service.needed_by for key, service in cluster.services.items()},
    )


def build_group_layouts(cluster: Cluster, current: Cluster, digests: Mapping[str, str]) -> dict[str, GroupLayout]:
    coupled = resolve_coupled_groups({name: g.restart_with for name, g in (cluster.groups | current.groups).items()})
    return {
        name: GroupLayout(
            layout.list_group_nodes(group),
            digests[name],
            coupled[name],
            layout.get_data_parallel_size(group),
            {node: _list_resources(cluster, name, node) for node in layout.list_group_nodes(group)},
            compute_block_format(cluster, group),
            tuple(other for other, theirs in cluster.groups.items() if other == group.peer or theirs.peer == name),
            _list_tolerant_ranks(name, group),
        )
        for name, group in cluster.groups.items()
    }


def _list_tolerant_ranks(name: str, group: Group) -> dict[str, str]:
    if not layout.has_fault_tolerance(group):
        return {}
    return {server.name: server.node for server in layout.list_group_servers(name, group)}


def _list_resources(cluster: Cluster, name: str, node: str) -> frozenset[str]:
    """HCCL's ports are left out: each device uses the one with its own number."""
    ports = (port for use in list_group_port_usages(cluster, name, node) for port in range(use.first, use.last + 1))
    devices = layout.list_node_devices(cluster.groups[name], node)
    return frozenset((*(f"port {port}" for port in ports), *(f"NPU {device}" for device in devices)))


def _list_component_nodes(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, dict[str, tuple[str, ...]]]:
    return {
        ETCD_COMPONENT: {ETCD_COMPONENT: layout.list_etcd_nodes(cluster)},
        CACHE_GROUP: {WORKER_COMPONENT: nodes if cluster.datasystem.enabled else ()},
        **{
            name: {s.name: (s.node,) for s in layout.list_group_servers(name, g)}
            for name, g in cluster.groups.items()
        },
        ROUTER: {ROUTER: (cluster.router.node,) if cluster.router else ()},
        **{name_service(key): {name_service(key): service.nodes} for key, service in cluster.services.items()},
    }
