"""Check that vLLM's own time limits leave room for a recovery inside the engines."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from yrnode.config.arguments import merge_node_args
from yrnode.config.layout import has_fault_tolerance, list_node_groups
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "fault tolerance"
PEER_TIMEOUT = "cpu-distributed-timeout-seconds"
ENGINE_TIMEOUT = "engine_recovery_timeout_sec"
DEFAULT_PEER_TIMEOUT_S = 1800.0
DEFAULT_ENGINE_TIMEOUT_S = 120.0


def check_fault_tolerance(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    node = context.host.node
    return [
        finding
        for name, group in list_node_groups(cluster, node).items()
        if has_fault_tolerance(group)
        for finding in evaluate_timeouts(name, merge_node_args(group, node), cluster.restarts.recovery_timeout)
    ]


def evaluate_timeouts(group: str, args: Mapping[str, Any], recovery_s: float) -> Iterator[Finding]:
    peer_s = _read_peer_timeout(args)
    engine_s = _read_engine_timeout(args)
    if peer_s >= recovery_s:
        yield Finding.warning(
            NAME,
            f"a rank of {group} may wait {peer_s:g} s for a failed peer",
            f"less than restarts.recovery_timeout, {recovery_s:g} s, after which the group restarts",
            f"write {PEER_TIMEOUT}: {max(1, int(recovery_s / 3))} in groups.{group}.args",
        )
    if engine_s <= recovery_s:
        yield Finding.warning(
            NAME,
            f"the engines of {group} exit {engine_s:g} s after a fault",
            f"more than restarts.recovery_timeout, {recovery_s:g} s",
            f"lower that, or raise {ENGINE_TIMEOUT} in fault-tolerance-config",
        )
    if peer_s < recovery_s < engine_s:
        yield Finding.ok(NAME, f"{group} has {recovery_s:g} s to recover inside its engines")


def _read_peer_timeout(args: Mapping[str, Any]) -> float:
    """Here and below, an invalid value counts as the default. vLLM's parser reports it."""
    try:
        return float(args.get(PEER_TIMEOUT) or DEFAULT_PEER_TIMEOUT_S)
    except (ValueError, TypeError):
        return DEFAULT_PEER_TIMEOUT_S


def _read_engine_timeout(args: Mapping[str, Any]) -> float:
    config = args.get("fault-tolerance-config", {})
    try:
        return float((json.loads(config) if isinstance(config, str) else config)[ENGINE_TIMEOUT])
    except (ValueError, TypeError, KeyError):
        return DEFAULT_ENGINE_TIMEOUT_S
