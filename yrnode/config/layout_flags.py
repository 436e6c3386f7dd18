"""Find flags and variables with which vLLM places a rank otherwise than yrnode. They get a warning, because a
stored revision may have them."""

from collections.abc import Iterator, Mapping
from typing import Any

from yrnode.config import layout
from yrnode.config.arguments import list_arg_tables, list_env_tables, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.vllm_arguments import SHORT_NAMES, complete_name
from yrnode.config.yaml import KeyProblem

GROUP_KEYS = {
    "tensor-parallel-size": "tensor_parallel",
    **dict.fromkeys(("data-parallel-size", "data-parallel-size-local"), "ranks"),
    **dict.fromkeys(("data-parallel-rank", "data-parallel-start-rank"), "ranks"),
    **dict.fromkeys(("headless", "data-parallel-hybrid-lb", "data-parallel-multi-port-external-lb"), "mode"),
    **dict.fromkeys(("nnodes", "node-rank"), "nodes_per_rank"),
    "data-parallel-rpc-port": "rpc_port",
    "device-ids": "devices",
    "port": "port",
}
"""The key of a group from which yrnode derives each of these flags."""
_DEVICES = "ASCEND_RT_VISIBLE_DEVICES"


def find_layout_flags(cluster: Cluster) -> Iterator[KeyProblem]:
    for table, env in list_env_tables(cluster):
        if _DEVICES in env:
            yield (
                (*table, _DEVICES),
                "it replaces yrnode's choice, so ranks may share NPUs; set the group's devices",
            )
    for name, group in cluster.groups.items():
        for table, args in list_arg_tables(("groups", name), group):
            for key in args:
                if problem := next(_list_problems(group, args, key), ""):
                    yield (*table, key), problem


def _list_problems(group: Group, args: Mapping[str, Any], key: str) -> Iterator[str]:
    value = args[key]
    if key in layout.PARALLEL_FLAGS:
        needed = layout.count_devices(group, {**group.args, key: value})
        given = layout.get_devices_per_rank(group)
        if value is not False and not str(value).isdecimal():
            yield "yrnode cannot count the NPUs of a rank from it; use an integer"
        elif needed != given:
            yield f"with it, a rank uses {needed} NPUs, and it gets {given}; set it only in the group's args"
    # A list may contain further flags.
    for name, parsed in parse_flags({key: value}).items():
        # A key such as `tp` is meant as a short flag. vLLM rejects an abbreviation that fits several flags.
        flag = SHORT_NAMES.get(f"-{name}") or complete_name(name, (*GROUP_KEYS, *layout.PARALLEL_FLAGS))
        if flag in layout.PARALLEL_FLAGS and flag != key:
            yield f"yrnode does not count its NPUs in this spelling; set {flag} in the group's args"
        elif flag in GROUP_KEYS and parsed != get_assumed(group, flag):
            yield f"yrnode ignores it when it places the ranks; instead, set {GROUP_KEYS[flag]} of the group"
        elif (flag, parsed) == ("data-parallel-backend", "ray") and layout.get_data_parallel_size(group) > 1:
            yield "ray starts the other ranks itself, and yrnode starts them too; remove it"


def get_assumed(group: Group, flag: str) -> int | None:
    """Return the value with which the flag changes nothing."""
    return {
        "tensor-parallel-size": group.tensor_parallel,
        "data-parallel-size": layout.get_data_parallel_size(group),
        "data-parallel-rpc-port": group.rpc_port,
        "nnodes": 1,
        "node-rank": 0,
    }.get(flag)
