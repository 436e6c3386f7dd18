"""Check that the programs of this node's components exist, and that only root can change what root runs."""

from __future__ import annotations

import os
from pathlib import Path

from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.layout import list_etcd_nodes, list_node_servers
from yrnode.config.programs import resolve_program
from yrnode.host.environment import find_program
from yrnode.host.host import Host
from yrnode.model.errors import UsageError
from yrnode.preflight.finding import Finding, PreflightContext
from yrnode.programs.command.service_spec import list_node_services
from yrnode.programs.router.router_spec import find_program as find_router_program

NAME = "programs"
WRITABLE = "writable programs"


def check_programs(context: PreflightContext) -> list[Finding]:
    return evaluate_programs(context.host) or [Finding.ok(NAME, "all found")]


def evaluate_programs(host: Host) -> list[Finding]:
    """Return the programs that are missing or not executable."""
    programs = host.cluster.bin
    router = host.cluster.router
    needed = [("bin.dscli", programs.dscli, host.caller_env)] if host.cluster.datasystem.enabled else []
    if host.node in list_etcd_nodes(host.cluster):
        needed.append(("bin.etcd", programs.etcd, host.caller_env))
    # These are started with the variables of env_from, which may change PATH.
    if list_node_servers(host.cluster, host.node):
        needed.append(("bin.vllm", programs.vllm, host.engine_env))
    if router is not None and router.node == host.node:
        needed.append((*find_router_program(host, router), host.engine_env))
    needed += [(f"services.{key}.argv", s.argv, host.engine_env) for key, s in list_node_services(host).items()]
    found = []
    for key, argv, env in needed:
        try:
            resolve_program(argv, env.get("PATH"))
        except UsageError:
            where = "" if "/" in argv[0] else " in PATH"
            place = "" if key.startswith("services.") else " under bin:"
            advice = f"install it, or correct its path{place} in the cluster file"
            message = f"{key}: there is no program {argv[0]}{where}"
            found.append(Finding.start_blocker(NAME, message, "", advice))
    if router is not None and router.node == host.node and router.script is not None and not router.script.is_file():
        message = f"router.script: there is no file {router.script}"
        advice = "copy vllm-ascend's proxy there"
        found.append(Finding.start_blocker(NAME, message, "", advice))
    return found


def check_writable_programs(context: PreflightContext) -> list[Finding]:
    """Programs of `bin` that root runs and every user can change."""
    run_by_root = {word for spec in context.specs if spec.account is None for word in spec.argv}
    found = []
    host = context.host
    router = context.host.cluster.router
    programs = {f"bin.{key}": argv for key, argv in host.cluster.bin if argv}
    if router is not None and router.kind == "ascend-proxy":
        programs.update([find_router_program(host, router)])
    programs |= {f"services.{key}.argv": service.argv for key, service in list_node_services(host).items()}
    for key, argv in programs.items():
        path = find_program(argv, host.engine_env)[0]
        if os.path.isabs(path) and path in run_by_root and find_world_writable_files(Path(path)):
            message = f"{key}: every user can write {path}, and root runs it"
            advice = f"run: chmod o-w {path}"
            found.append(Finding.start_blocker(WRITABLE, message, "", advice))
    return found
