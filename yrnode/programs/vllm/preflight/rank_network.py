"""Check the network of the ranks: their interfaces and addresses, their timeout, and the ports of their transfers."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import pairwise

from yrnode.config.cluster import Cluster
from yrnode.config.hccl import BASE_PORT
from yrnode.config.local_node import Interfaces, list_interfaces
from yrnode.config.ports import (
    COORDINATOR,
    PortUsage,
    find_possible_overlaps,
    get_random_mooncake_ports,
    list_node_ports,
)
from yrnode.config.yaml import format_key_path
from yrnode.model.check_params import TimingParams
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.programs.base.preflight.finding import UNVERIFIED_ON_HARDWARE, Finding, PreflightContext
from yrnode.programs.base.preflight.network import NAME, compare_timeout
from yrnode.programs.vllm.preflight.npus import create_driver
from yrnode.programs.vllm.spec.cache_use import KV_TRANSFER_FLAG
from yrnode.programs.vllm.spec.network import INTERFACES

ADDRESS_VARIABLES = ("HCCL_IF_IP", "VLLM_HOST_IP")
HCCL = "HCCL's ports"
MOONCAKE = "Mooncake's ports"


def check_network_variables(context: PreflightContext) -> list[Finding]:
    envs = {rank.name: rank.env for rank in context.specs if rank.group}
    return evaluate_network_variables(envs, list_interfaces())


def evaluate_network_variables(envs: Mapping[str, Mapping[str, str]], interfaces: Interfaces) -> list[Finding]:
    """Find interfaces and addresses in the variables of ranks that this host does not have."""
    addresses = {address for owned in interfaces.values() for address in owned}
    ranks_by_problem: dict[str, list[str]] = {}
    for rank, env in envs.items():
        for variable in (*INTERFACES, *ADDRESS_VARIABLES):
            value = env.get(variable, "")
            if variable in ADDRESS_VARIABLES:
                exists = value in addresses or value.startswith("127.")
            else:
                # Lists and exclusions are not checked. HCCL also accepts a prefix.
                is_name = value != NIC_PLACEHOLDER and not set(value) & set(",=^:")
                exists = not is_name or any(name.startswith(value) for name in interfaces)
            if value and not exists:
                ranks_by_problem.setdefault(f"{variable} is {value}", []).append(rank)
    needed = "an interface or address of this host"
    advice = "correct it in env"
    messages = (
        f"{p}, which this host does not have, for {', '.join(ranks)}" for p, ranks in ranks_by_problem.items()
    )
    return [Finding.start_blocker(NAME, message, needed, advice) for message in messages]


def check_stall_timeout(context: PreflightContext) -> list[Finding]:
    stalls = (spec.get_params("progress", TimingParams).get("stall_timeout_s", math.inf) for spec in context.specs)
    return compare_timeout(context, "the stall_timeout of rank.progress", min(stalls, default=math.inf))


def check_hccl_ports(context: PreflightContext) -> list[Finding]:
    """Check that HCCL cannot take a port of the cluster file. The same holds for Mooncake below."""
    return evaluate_hccl_ports(context.host.cluster, context.host.node)


def evaluate_hccl_ports(cluster: Cluster, node: str) -> list[Finding]:
    found = []
    for hccl, other, port in find_possible_overlaps(cluster, node):
        message = f"{hccl.what} and {other.what} ({format_key_path(other.path)}) may both take port {port}"
        advice = f"set a different port, or {BASE_PORT} under {format_key_path((*hccl.path, 'env'))}"
        if other.hccl:
            advice = f"set a separate {BASE_PORT} for each group"
        found.append(Finding.warning(HCCL, message, f"separate ports for each ({UNVERIFIED_ON_HARDWARE})", advice))
    return found or [Finding.ok(HCCL, "no other component uses them")]


def check_mooncake_ports(context: PreflightContext) -> list[Finding]:
    values = (value for spec in context.specs for flag, value in pairwise(spec.argv) if flag == KV_TRANSFER_FLAG)
    if not any("mooncake" in value.lower() for value in values):
        return []
    # A container may have only some devices of the host, so the highest number counts.
    used = (device for spec in context.specs for device in spec.device_shares)
    highest = max([0, *used, *create_driver(context).list_devices()])
    usages = list_node_ports(context.host.cluster, context.host.node)
    if not context.select_specs("coordinator"):
        usages = [usage for usage in usages if usage.what != COORDINATOR]
    return [_evaluate_mooncake_ports(usages, highest)]


def _evaluate_mooncake_ports(usages: Iterable[PortUsage], highest_device: int) -> Finding:
    taken = get_random_mooncake_ports(highest_device)
    span = f"{taken[0]}-{taken[-1]}"
    inside = [usage for usage in usages if usage.first <= taken[-1] and usage.last >= taken[0]]
    if not inside:
        return Finding.ok(MOONCAKE, f"no port of the cluster file is in {span}")
    names = ", ".join(f"{usage.first} ({usage.what})" for usage in inside)
    message = f"Mooncake takes random ports in {span} on this node, so a start can fail intermittently: {names}"
    keys = ", ".join(dict.fromkeys(format_key_path(usage.path) for usage in inside))
    return Finding.warning(MOONCAKE, message, "", f"use {taken.stop} or higher for {keys}")
