"""Check what shortens the recovery of a group: compiled files that are kept, and vLLM's fault tolerance."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from yrnode.config.arguments import merge_node_args
from yrnode.config.layout import has_fault_tolerance, list_node_groups
from yrnode.config.vllm_arguments import parse_number
from yrnode.model.json_text import parse_object
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import parse_mounts
from yrnode.programs.base.preflight.file_systems import get_file_system
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.spec.compiled_files import KEY, VARIABLES, find_unusable

FAULT_TOLERANCE = "fault tolerance"
PEER_TIMEOUT = "cpu-distributed-timeout-seconds"
ENGINE_TIMEOUT = "engine_recovery_timeout_sec"
DEFAULT_PEER_TIMEOUT_S = 1800.0
DEFAULT_ENGINE_TIMEOUT_S = 120.0
COMPILED_FILES = "compiled files"
TEMPORARY = ("overlay", "fuse.fuse-overlayfs", "aufs", "tmpfs", "ramfs")
_NEEDED = "a persistent directory; otherwise each new container compiles again"


def check_compiled_files(context: PreflightContext) -> list[Finding]:
    """Check that the files that the ranks compile survive a new container and a reboot."""
    ranks = [(spec, spec.compile_dir) for spec in context.specs if spec.compile_dir is not None]
    if not ranks:
        return [Finding.not_applicable(COMPILED_FILES, "no rank on this node")]
    mounts = parse_mounts(context.read_host_file("/proc/self/mountinfo"))
    found = dict.fromkeys(finding for spec, top in ranks for finding in _check_rank(spec, top, mounts))
    return list(found) or [Finding.ok(COMPILED_FILES, f"kept in {ranks[0][1]}")]


def _check_rank(spec: ComponentSpec, top: Path, mounts: Mapping[str, str]) -> Iterator[Finding]:
    own = (next((name for name in names if name in spec.env), "") for names in VARIABLES.values())
    places = {name: Path(spec.env[name]) for name in own if spec.env.get(name, "").startswith("/")}
    if problem := find_unusable(top, spec):
        yield Finding.warning(COMPILED_FILES, problem, _NEEDED, f"correct that, or change {KEY}")
    else:
        places[KEY] = top
    for name, path in places.items():
        if (kind := get_file_system(path, mounts)) in TEMPORARY:
            yield Finding.warning(
                COMPILED_FILES, f"{path} is on {kind}", _NEEDED, f"mount a volume there, or change {name}"
            )


def check_fault_tolerance(context: PreflightContext) -> list[Finding]:
    """Check that vLLM's own time limits leave room for a recovery inside the engines."""
    cluster = context.host.cluster
    node = context.host.node
    return [
        finding
        for name, group in list_node_groups(cluster, node).items()
        if has_fault_tolerance(group)
        for finding in evaluate_timeouts(name, merge_node_args(group, node), cluster.restarts.recovery_timeout)
    ]


def evaluate_timeouts(group: str, args: Mapping[str, Any], recovery_s: float) -> Iterator[Finding]:
    peer_s = parse_number(args.get(PEER_TIMEOUT) or None, DEFAULT_PEER_TIMEOUT_S)
    config = args.get("fault-tolerance-config")
    config = config if isinstance(config, dict) else parse_object(str(config))
    engine_s = parse_number(config.get(ENGINE_TIMEOUT), DEFAULT_ENGINE_TIMEOUT_S)
    if peer_s >= recovery_s:
        yield Finding.warning(
            FAULT_TOLERANCE,
            f"a rank of {group} may wait {peer_s:g} s for a failed peer",
            f"less than restarts.recovery_timeout, {recovery_s:g} s, after which the group restarts",
            f"set {PEER_TIMEOUT}: {max(1, int(recovery_s / 3))} in groups.{group}.args",
        )
    if engine_s <= recovery_s:
        yield Finding.warning(
            FAULT_TOLERANCE,
            f"the engines of {group} exit {engine_s:g} s after a fault",
            f"more than restarts.recovery_timeout, {recovery_s:g} s",
            f"lower that, or raise {ENGINE_TIMEOUT} in fault-tolerance-config",
        )
    if peer_s < recovery_s < engine_s:
        yield Finding.ok(FAULT_TOLERANCE, f"{group} has {recovery_s:g} s to recover inside its engines")
