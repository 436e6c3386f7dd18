"""The flags and variables with which ranks start, as far as they decide how KV blocks are stored and moved."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yrnode.config.arguments import merge_rank_args, merge_rank_env, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import Connector, list_connectors
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import list_distinct_servers
from yrnode.config.vllm_arguments import parse_command_line
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight import query_library
from yrnode.programs.base.preflight.query import NoResult, Query, run_query
from yrnode.programs.base.spec.python_programs import find_python_command
from yrnode.programs.vllm.spec.config_file import find_file_args
from yrnode.programs.vllm.spec.kv_connectors import build_transfer_config
from yrnode.programs.vllm.spec.vllm_python import FAKE_MODULE

ASCEND = "vllm-ascend"
_RELEASE_QUERY = Query(Path(query_library.__file__), "get_package_version")


@dataclass(frozen=True)
class RankSetup:
    """The flags and variables of a rank.

    `flags`: with those of vLLM's config file, if this host has it. `release`: of vllm-ascend, or empty.
    """

    group: str
    flags: Mapping[str, Any]
    env: Mapping[str, str]
    release: str = ""

    @property
    def connectors(self) -> list[Connector]:
        config = self.flags.get(KV_TRANSFER_KEY)
        # vLLM reports what is wrong with a value that is no JSON object.
        found = list_connectors(config) if isinstance(config, dict) else ()
        return [connector for connector in found if connector.name]


def read_rank_setup(rank: ComponentSpec) -> RankSetup:
    return RankSetup(rank.group or "", _add_file_flags(parse_command_line(rank.argv)), rank.env)


def read_release(rank: ComponentSpec) -> str:
    """Return the release of vllm-ascend in the rank's Python, or an empty string if it is not known."""
    python = None if FAKE_MODULE in rank.program else find_python_command(rank.program, rank.env)
    if not python:
        return ""
    try:
        return str(run_query(_RELEASE_QUERY, python, rank, name=ASCEND) or "")
    except NoResult:
        # The check of the ranks' Python reports the reason.
        return ""


def list_cluster_setups(cluster: Cluster, release: str = "") -> Iterator[RankSetup]:
    """Yield the setups of the ranks on all nodes, without the variables that only a host knows."""
    for name, group in cluster.groups.items():
        derived = {KV_TRANSFER_KEY: build_transfer_config(group, None, 0) or False}
        for server in list_distinct_servers(group):
            flags = parse_flags(derived | merge_rank_args(group, server.node, server.first_rank))
            env = merge_rank_env(cluster, group, server.node, server.first_rank)
            known_env = {variable: value for variable, value in env.items() if "${" not in value}
            yield RankSetup(name, _add_file_flags(flags), known_env, release)


def _add_file_flags(written: dict[str, Any]) -> dict[str, Any]:
    return parse_flags(find_file_args(written) or {}) | written
