"""Check the versions of etcd and dscli, as the programs report them."""

from __future__ import annotations

import re
from contextlib import suppress

from yrnode.config.layout import list_etcd_nodes
from yrnode.config.programs import resolve_program
from yrnode.model.errors import UsageError
from yrnode.preflight.command import CommandResult, run_commands
from yrnode.preflight.finding import Finding, PreflightContext
from yrnode.preflight.versions import is_at_least, parse_version

ETCD = "etcd version"
DSCLI = "dscli version"
# If they are killed under load, some members can lose committed transactions (etcd-io/etcd #13766).
FIRST_LOSSY = "3.5.0"
LAST_LOSSY = "3.5.2"
_ETCD = re.compile(r"etcd Version:\s*(\S+)")
_DSCLI = re.compile(r"dscli\s+(\d\S*)")


def check_program_versions(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    etcd_nodes = list_etcd_nodes(context.host.cluster)
    # etcd reads its flags from ETCD_*. Python would write compiled files.
    env = {name: value for name, value in context.host.caller_env.items() if not name.startswith("ETCD")}
    env["PYTHONDONTWRITEBYTECODE"] = "1"
    programs = {DSCLI: cluster.bin.dscli} if cluster.datasystem.enabled else {}
    programs |= {ETCD: cluster.bin.etcd} if context.host.node in etcd_nodes else {}
    argvs = {}
    for name, argv in programs.items():
        # Missing programs are reported by another check.
        with suppress(UsageError):
            argvs[name] = [*resolve_program(argv, env.get("PATH")), "--version"]
    results = dict(zip(argvs, run_commands(list(argvs.values()), env), strict=True))
    found = {name: Finding.not_applicable(name, "not found, or not used on this node") for name in (ETCD, DSCLI)}
    if ETCD in results:
        found[ETCD] = evaluate_etcd_version(results[ETCD], len(etcd_nodes))
    if DSCLI in results:
        found[DSCLI] = evaluate_dscli_version(results[DSCLI])
    return list(found.values())


def evaluate_etcd_version(result: CommandResult, members: int) -> Finding:
    match = _ETCD.search(result.output)
    version = match[1] if match else ""
    if parse_version(version) is None:
        return _create_unknown(ETCD, "etcd", result)
    needed = f"any but {FIRST_LOSSY} to {LAST_LOSSY}"
    if is_at_least(version, FIRST_LOSSY) and is_at_least(LAST_LOSSY, version):
        message = f"{version}, which can lose committed data"
        advice = "install a later etcd, or name it as bin.etcd"
        return (Finding.blocker if members > 1 else Finding.warning)(ETCD, message, needed, advice)
    return Finding.ok(ETCD, version, needed)


def evaluate_dscli_version(result: CommandResult) -> Finding:
    match = _DSCLI.search(result.output)
    return Finding.ok(DSCLI, match[1]) if match else _create_unknown(DSCLI, "dscli", result)


def _create_unknown(name: str, program: str, result: CommandResult) -> Finding:
    advice = f"see bin.{program}, and run it with --version yourself"
    return Finding.warning(name, result.error or "unknown version", f"a working {program}", advice)
