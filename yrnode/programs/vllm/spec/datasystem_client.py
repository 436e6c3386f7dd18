"""Settings of the datasystem's client in a rank: its worker's address, and whether it reads remote NPU memory."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from yrnode.config.arguments import format_arguments, merge_rank_args, merge_rank_env
from yrnode.config.group import AscendStore
from yrnode.config.layout import Server, get_worker_address
from yrnode.config.npu_copy import REMOTE_H2D
from yrnode.programs.base.spec.copied_datasystem import choose_copy
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.python_programs import find_interpreter
from yrnode.programs.vllm.spec.cache_use import list_rank_connectors

ADDRESS_VARIABLE = "DS_WORKER_ADDR"
FILE_VARIABLE = "YR_CONFIG_PATH"
_LAYERWISE = "use_layerwise"
"""The scheduler's client connects only if the file has the connector's value."""


def build_client_variables(host: Host, server: Server, rank: str) -> dict[str, str]:
    """Build the variables of the datasystem's client.

    Depending on its version, vLLM Ascend reads DS_WORKER_ADDR or the file that YR_CONFIG_PATH names.
    """
    if _find_store(host, server) is None:
        return {}
    # Only with this key does a change of Remote H2D need a rollout of the group.
    follows_workers = host.cluster.groups[server.group].kv_connector.ascend_store is not None
    directory = host.get_working_dir(rank)
    file = {FILE_VARIABLE: str(directory / "datasystem.json")}
    if not follows_workers and ADDRESS_VARIABLE in _merge_own_variables(host, server):
        # A script for an earlier release has only that variable. The file repeats it for the later ones.
        return file
    return {
        ADDRESS_VARIABLE: get_worker_address(host.cluster, host.node),
        **file,
        "DATASYSTEM_CLIENT_LOG_DIR": str(directory / "datasystem-logs"),
        **({REMOTE_H2D: "1"} if follows_workers and host.cluster.datasystem.remote_h2d else {}),
    }


def add_copied_client(host: Host, env: dict[str, str]) -> dict[str, str]:
    """Let a rank import the client of its worker's datasystem, if `yrnode deploy` has copied that."""
    if host.copied_datasystem is None:
        return env
    vllm = find_program(host.cluster.bin.vllm, host.engine_env)
    copy = choose_copy(host.copied_datasystem, find_interpreter(vllm, host.engine_env))
    # The copy comes first, because a client of another version may not work with the worker.
    paths = (str(copy.packages), env.get("PYTHONPATH"))
    return {**env, "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def build_client_files(host: Host, server: Server, rank: str, env: Mapping[str, str]) -> dict[Path, str]:
    """Return the configuration file, with the values of the rank's variables, which the cluster file may override."""
    store = _find_store(host, server)
    if store is None:
        return {}
    config: dict[str, Any] = {"worker_addr": env.get(ADDRESS_VARIABLE, get_worker_address(host.cluster, host.node))}
    if env.get(REMOTE_H2D) == "1":
        config["enable_remote_h2d"] = True
    if _LAYERWISE in store.extra:
        config[_LAYERWISE] = store.extra[_LAYERWISE]
    return {host.get_working_dir(rank) / "datasystem.json": json.dumps(config | store.client) + "\n"}


def _find_store(host: Host, server: Server) -> AscendStore | None:
    """Return the store whose client yrnode configures: that of `kv_connector`, or one in `args` without a file."""
    cluster = host.cluster
    group = cluster.groups[server.group]
    if group.kv_connector.ascend_store is not None:
        return group.kv_connector.ascend_store
    own = _merge_own_variables(host, server)
    if FILE_VARIABLE in own or not (cluster.datasystem.enabled or ADDRESS_VARIABLE in own):
        return None
    connectors = list_rank_connectors(format_arguments(merge_rank_args(group, host.node, server.first_rank)))
    return next((AscendStore.model_construct(extra=dict(c.extra)) for c in connectors if c.uses_datasystem), None)


def _merge_own_variables(host: Host, server: Server) -> dict[str, str]:
    group = host.cluster.groups[server.group]
    return {**host.engine_env, **merge_rank_env(host.cluster, group, host.node, server.first_rank)}
