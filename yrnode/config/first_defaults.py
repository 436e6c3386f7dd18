"""The defaults of yrnode 0.1.0 that have changed since."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.group import Group

FIRST_MODULE_PATH = "vllm_ascend.distributed.mooncake_connector"
"""Later releases of vllm-ascend than 0.18 do not have it."""
FIRST_PYTHON = ("python3",)


def fill_first_defaults(cluster: Cluster) -> Cluster:
    """Return the values that 0.1.0 reads from the same file."""
    programs = cluster.bin.model_copy(update={"python": cluster.bin.python or FIRST_PYTHON})
    groups = {name: _fill_module_path(group) for name, group in cluster.groups.items()}
    return cluster.model_copy(update={"bin": programs, "groups": groups})


def _fill_module_path(group: Group) -> Group:
    mooncake = group.kv_connector.mooncake
    if mooncake is None or mooncake.module_path is not None:
        return group
    mooncake = mooncake.model_copy(update={"module_path": FIRST_MODULE_PATH})
    return group.model_copy(update={"kv_connector": group.kv_connector.model_copy(update={"mooncake": mooncake})})
