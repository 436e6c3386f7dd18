"""List the host paths that a node uses, so that `init` and `deploy` mount the same ones into its container.

No I/O.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path, PurePath
from typing import Any

from yrnode.config.arguments import list_arg_tables, parse_flags
from yrnode.config.certificates import find_relay_tls
from yrnode.config.cluster import Cluster
from yrnode.config.kv_pools import list_pool_files
from yrnode.config.layout import get_node_directories, list_node_groups
from yrnode.deploy.containers.container_state import is_below
from yrnode.deploy.containers.mounts import CONFIG_DIR, NodePaths
from yrnode.deploy.hosts.files import list_named_files
from yrnode.deploy.on_host.rank_paths import CANN_DIR, PATH_IN_TEXT

_FLAGS_WITH_PATHS = (
    *("config", "chat-template", "tokenizer", "hf-config-path", "generation-config", "speculative-config"),
    *("tool-parser-plugin", "reasoning-parser-plugin", "lora-modules", "ssl-certfile", "ssl-keyfile", "ssl-ca-certs"),
)


def list_node_paths(cluster: Cluster, node: str, new_files: Collection[Path] = ()) -> NodePaths:
    is_spare = node in cluster.spares.nodes
    used = cluster.groups if is_spare else list_node_groups(cluster, node)
    needed: list[Path | str | None] = [cluster.groups[name].model for name in used]
    needed += cluster.env_scripts
    needed += (path for path, _ in list_named_files(cluster))
    needed += (path for _, path in cluster.etcd.tls or ())
    optional: list[Path | str] = []
    for group in cluster.groups.values():
        optional.append(group.model)
        optional += (path for _, args in list_arg_tables((), group) for path in list_flag_paths(args))
    optional += list_pool_files([cluster.env, *(group.env for group in cluster.groups.values())])
    optional += list_pool_files(service.env for service in cluster.services.values())
    if tls := cluster.router.tls if is_spare and cluster.router else find_relay_tls(cluster, node):
        optional += (tls.cert, tls.key)
    own = get_node_directories(cluster, node)
    written = (own.state_dir, own.log_dir, cluster.etcd.data_dir, cluster.restarts.compile_dir)
    return NodePaths(
        needed=select_host_paths(needed),
        optional=select_host_paths(optional),
        directories=tuple(str(path) for path in written if path),
        new=select_host_paths(new_files),
        run_dir=str(own.run_dir),
        mentioned=select_host_paths(PATH_IN_TEXT.findall(cluster.model_dump_json(exclude={"deploy"}))),
    )


def select_host_paths(values: Iterable[Path | str | None]) -> tuple[str, ...]:
    """Return the absolute paths that need a mount of their own."""
    paths = (PurePath(value) for value in values if value and os.path.isabs(value))
    own = (path for path in paths if not is_below(str(path), (CONFIG_DIR, CANN_DIR)))
    # The files of a snapshot of Hugging Face are links into its repository.
    return tuple(dict.fromkeys(str(path.parents[1] if path.parent.name == "snapshots" else path) for path in own))


def list_flag_paths(args: Mapping[str, Any]) -> Iterator[str]:
    """Yield the values in a group's `args` that belong to a vLLM flag which may name a file or a directory."""
    flags = parse_flags(args)
    return _list_texts(list(map(flags.get, _FLAGS_WITH_PATHS)))


def _list_texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        # An adapter is written as NAME=PATH.
        yield re.sub(r"^[\w.-]+=", "", value)
    elif isinstance(value, Mapping | list):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _list_texts(item)
