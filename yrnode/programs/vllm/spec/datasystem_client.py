"""Settings of the datasystem's client in a rank: its worker's address, and whether it reads remote NPU memory."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from yrnode.config.group import AscendStore
from yrnode.config.layout import get_worker_address
from yrnode.config.npu_copy import REMOTE_H2D
from yrnode.programs.base.spec.host import Host

_LAYERWISE = "use_layerwise"
"""The scheduler's client connects only if the file has the connector's value."""


def build_client_variables(host: Host, rank: str) -> dict[str, str]:
    """Depending on its version, vLLM Ascend reads DS_WORKER_ADDR or the file that YR_CONFIG_PATH names."""
    directory = host.get_working_dir(rank)
    return {
        "DS_WORKER_ADDR": get_worker_address(host.cluster, host.node),
        "YR_CONFIG_PATH": str(directory / "datasystem.json"),
        "DATASYSTEM_CLIENT_LOG_DIR": str(directory / "datasystem-logs"),
        **({REMOTE_H2D: "1"} if host.cluster.datasystem.remote_h2d else {}),
    }


def build_client_files(host: Host, rank: str, store: AscendStore, env: Mapping[str, str]) -> dict[Path, str]:
    """The configuration file, with the values of the rank's variables, which the cluster file may override."""
    config: dict[str, Any] = {"worker_addr": env.get("DS_WORKER_ADDR", get_worker_address(host.cluster, host.node))}
    if env.get(REMOTE_H2D) == "1":
        config["enable_remote_h2d"] = True
    if _LAYERWISE in store.extra:
        config[_LAYERWISE] = store.extra[_LAYERWISE]
    return {host.get_working_dir(rank) / "datasystem.json": json.dumps(config | store.client) + "\n"}
