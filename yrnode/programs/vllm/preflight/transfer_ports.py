"""Check that neither HCCL nor Mooncake can take a port of the cluster file."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from yrnode.config.cluster import Cluster
from yrnode.config.hccl import BASE_PORT
from yrnode.config.ports import PortUsage, find_possible_overlaps, get_random_mooncake_ports, list_node_ports
from yrnode.config.yaml import format_key_path
from yrnode.programs.base.preflight.finding import UNVERIFIED_ON_HARDWARE, Finding, PreflightContext
from yrnode.programs.vllm.spec.cache_use import KV_TRANSFER_FLAG

HCCL = "HCCL's ports"
MOONCAKE = "Mooncake's ports"


def check_hccl_ports(context: PreflightContext) -> list[Finding]:
    return evaluate_hccl_ports(context.host.cluster, context.host.node)


def evaluate_hccl_ports(cluster: Cluster, node: str) -> list[Finding]:
    found = []
    for hccl, other, port in find_possible_overlaps(cluster, node):
        message = f"{hccl.what} and {other.what} ({format_key_path(other.path)}) may both take port {port}"
        advice = f"write another port, or {BASE_PORT} under {format_key_path((*hccl.path, 'env'))}"
        if other.hccl:
            advice = f"write {BASE_PORT} of its own for each group"
        found.append(Finding.warning(HCCL, message, f"ports of its own for each ({UNVERIFIED_ON_HARDWARE})", advice))
    return found or [Finding.ok(HCCL, "no other component uses them")]


def check_mooncake_ports(context: PreflightContext) -> list[Finding]:
    values = (value for spec in context.specs for flag, value in pairwise(spec.argv) if flag == KV_TRANSFER_FLAG)
    if not any("mooncake" in value.lower() for value in values):
        return []
    # A container may have only some devices of the host, so the highest number counts.
    present = (path.name.removeprefix("davinci") for path in (context.root / "dev").glob("davinci*"))
    used = (device for spec in context.specs for device in spec.device_shares)
    highest = max([0, *used, *(int(number) for number in present if number.isdecimal())])
    return [evaluate_mooncake_ports(list_node_ports(context.host.cluster, context.host.node), highest)]


def evaluate_mooncake_ports(usages: Iterable[PortUsage], highest_device: int) -> Finding:
    taken = get_random_mooncake_ports(highest_device)
    span = f"{taken[0]}-{taken[-1]}"
    inside = [usage for usage in usages if usage.first <= taken[-1] and usage.last >= taken[0]]
    if not inside:
        return Finding.ok(MOONCAKE, f"no port of the cluster file is in {span}")
    names = ", ".join(f"{usage.first} ({usage.what})" for usage in inside)
    message = f"Mooncake takes random ports in {span} on this node, so a start can fail now and then: {names}"
    keys = ", ".join(dict.fromkeys(format_key_path(usage.path) for usage in inside))
    return Finding.warning(MOONCAKE, message, "", f"write {taken.stop} or more as {keys}")
