"""Give a service that is a part of a group what a rank gets. Ray's daemons start the engine processes of a rank."""

from __future__ import annotations

from dataclasses import replace

from yrnode.config import layout
from yrnode.config.arguments import merge_rank_args
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.spec import datasystem_client, rank_spec


def build_variables(host: Host, group: str, component: str, argv: tuple[str, ...]) -> dict[str, str]:
    return rank_spec.build_environment(host, _describe_place(host, group), component, argv)


def join_group(host: Host, name: str, spec: ComponentSpec) -> ComponentSpec:
    group = host.cluster.groups[name]
    place = _describe_place(host, name)
    share = rank_spec.get_memory_share(merge_rank_args(group, host.node, place.first_rank))
    has_server = bool(layout.list_group_servers(name, group, host.node))
    run_dir = host.get_run_dir(spec.name)
    return replace(
        spec,
        group=name,
        unset_env=group.unset,
        # Like a rank, it starts only with a revision and a record from etcd.
        starts_without=(),
        device_shares={} if has_server else dict.fromkeys(place.devices, share),
        created_dirs=(run_dir,),
        stale_paths=(run_dir,),
        files=datasystem_client.build_client_files(host, place, spec.name, spec.env),
    )


def _describe_place(host: Host, name: str) -> layout.Server:
    """Return all that the group has on this node, as if one headless server ran it."""
    group = host.cluster.groups[name]
    rank, part = divmod(layout.get_first_rank(group, host.node), group.nodes_per_rank)
    devices = tuple(sorted(layout.list_node_devices(group, host.node)))
    return layout.Server(name, host.node, rank, group.ranks[host.node], None, devices, part)
