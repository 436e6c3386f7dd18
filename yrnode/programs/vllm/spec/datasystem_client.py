"""Settings of the datasystem's client in a rank: its worker's address, and whether it reads remote NPU memory."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from yrnode.config.layout import get_worker_address
from yrnode.config.npu_copy import REMOTE_H2D
from yrnode.host.host import Host


def build_client_variables(host: Host, rank: str) -> dict[str, str]:
    """Depending on its version, vLLM Ascend reads DS_WORKER_ADDR or the file that YR_CONFIG_PATH names."""
    directory = host.get_working_dir(rank)
    return {
        "DS_WORKER_ADDR": get_worker_address(host.cluster, host.node),
        "YR_CONFIG_PATH": str(directory / "datasystem.json"),
        "DATASYSTEM_CLIENT_LOG_DIR": str(directory / "datasystem-logs"),
        **({REMOTE_H2D: "1"} if host.cluster.datasystem.remote_h2d else {}),
    }


def build_client_files(host: Host, rank: str, env: Mapping[str, str]) -> dict[Path, str]:
    """The configuration file, with the values of the rank's variables, which the cluster file may override."""
    config = {"worker_addr": env.get("DS_WORKER_ADDR", get_worker_address(host.cluster, host.node))}
    remote = {"enable_remote_h2d": True} if env.get(REMOTE_H2D) == "1" else {}
    return {host.get_working_dir(rank) / "datasystem.json": json.dumps({**config, **remote}) + "\n"}
