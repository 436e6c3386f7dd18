"""`yrnode check`: validates the cluster file, and checks whether this host can run its part of it."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from dataclasses import replace
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.host_options import add_host_options, add_trial_option, open_hosts, read_supplies
from yrnode.cli.running_config import describe_file_difference, read_file_as_applied
from yrnode.cli.table import print_result
from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.load import ClusterFile, load_cluster
from yrnode.config.local_node import find_interface, identify_node, list_local_nodes, list_saved_nodes
from yrnode.config.paths import find_file
from yrnode.config.routed_groups import build_router_layout
from yrnode.explain.status.single_points import find_single_points
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.layout import name_service
from yrnode.model.roles import Roles
from yrnode.model.text import sanitize_text
from yrnode.node.operator.host_check import check_node, create_context
from yrnode.node.revisions.security import lacks_default_certificates, may_join_without_tls
from yrnode.programs import host_checks as preflight
from yrnode.programs import node_differences, secret_files
from yrnode.programs.base.checks.address import check_address
from yrnode.programs.base.preflight import ports
from yrnode.programs.base.preflight.finding import Finding, apply_warn_only
from yrnode.programs.base.spec.proxy_variables import describe_proxy_variables
from yrnode.programs.etcd import host_checks
from yrnode.programs.router.preflight_proxy import check_proxy
from yrnode.programs.vllm.preflight import rank_devices
from yrnode.programs.vllm.spec.block_format import compute_block_format, stores_in_workers

if TYPE_CHECKING:
    from yrnode.deploy.hosts.machine import Supplies
    from yrnode.interface.commands import FileCheckJson, FindingJson, HostCheckJson

STATUS_TIMEOUT_S = 3.0
_SEVERITIES = ("good", "not here", "expected", "warning", "blocker")
"""The severities in the order in which they are shown: the most important last, just above the prompt."""
_WIDTH = max(map(len, _SEVERITIES))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", nargs="?", help="the cluster file (default: that of --config)")
    parser.add_argument("--schema", action="store_true", help="only print the JSON schema of the cluster file")
    parser.add_argument(
        "--quick", action="store_true", help="skip vLLM's own validation of the groups, which takes 30 s"
    )
    parser.add_argument(
        "--all",
        action="store_true",
        help="check and compare all hosts over ssh; on a running node, compare through its daemon",
    )
    add_trial_option(parser, "busy ports, NPUs and memory are expected")
    parser.add_argument(
        "--container",
        action="append",
        default=[],
        metavar="NAME",
        help="with --all --trial: print the deploy section for this container of the old deployment; can be repeated",
    )
    add_host_options(parser, "with --all")


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    """Return 0 if yrnode can run, also with warnings; 1 if something prevents it; 2 if the file has errors."""
    if args.schema:
        print(json.dumps(Cluster.model_json_schema(), indent=2))
        return 0
    args.config = args.file or args.config
    file = find_file(args.config)
    try:
        _validate_container_names(args)
        found = read_file_as_applied(args)
        cluster = found.cluster
        uses_ssh = args.all and (args.trial or not _has_daemon(args))
        findings, notes = _check_over_ssh(found, args) if uses_ssh else _check_host(found, args)
        if args.all and not uses_ssh:
            notes.append("the other nodes are only compared; to check them over ssh: yrnode deploy --dry-run")
        findings += (Finding.warning("cluster file", line) for line in found.warnings)
        findings += secret_files.check_secret_files(file, cluster)
        findings += _check_single_points(cluster)
    except UsageError as e:
        if args.output == "json":
            invalid: FileCheckJson = {"ok": False, "file": file, "errors": list(e.lines), "host": [], "checks": []}
            print(json.dumps(invalid))
        print("\n".join(e.lines), file=sys.stderr)
        return 2
    notes += describe_file_difference(args)
    if not args.trial and any(f.name == ports.NAME and f.severity == "blocker" for f in findings):
        notes.append("if your old deployment still serves on the ports below, leave it running and add --trial")
    blockers = [finding.line for finding in findings if finding.severity == "blocker"]
    result: HostCheckJson = {
        "ok": not blockers,
        "file": file,
        "errors": [],
        "host": blockers,
        "notes": notes,
        "cluster": cluster.cluster,
        "nodes": list(cluster.nodes),
        "groups": list(cluster.groups),
        "checks": [_describe_finding(finding) for finding in findings],
    }
    nodes = ", ".join(cluster.nodes)
    groups = ", ".join(cluster.groups)
    title = f"{file}: valid: cluster {cluster.cluster}, nodes {nodes}, groups {groups}"
    summary = [_summarize_trial(findings, all_hosts=uses_ssh or cluster.has_one_node)] if args.trial else []
    print_result(args, result, [title, *notes, *format_findings(findings), *summary])
    sys.stdout.flush()
    # On a terminal they have just been shown.
    for line in () if args.output == "text" and _share_one_output() else blockers:
        print(sanitize_text(line), file=sys.stderr)
    return 1 if blockers else 0


def _validate_container_names(args: argparse.Namespace) -> None:
    if args.container and not (args.all and args.trial):
        raise UsageError("check: --container needs --all and --trial")
    for name in args.container:
        if not re.fullmatch(r"\w[\w.-]*", name, re.ASCII):
            raise UsageError(f"--container {name!r} is not a container name")


def _summarize_trial(findings: list[Finding], *, all_hosts: bool) -> str:
    place = "" if all_hosts else " on this host"
    if names := dict.fromkeys(finding.name for finding in findings if finding.severity == "blocker"):
        return f"the switch to yrnode would be blocked{place} by: {', '.join(names)}; keep the old deployment running"
    if names := dict.fromkeys(finding.name for finding in findings if finding.is_unchecked):
        return f"not checked{place}: {', '.join(names)}; the other checks found nothing that would block the switch"
    return f"nothing was found{place} that would block the switch to yrnode, once the old deployment has stopped"


def _share_one_output() -> bool:
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except OSError:
        return False


def _build_roles(cluster: Cluster) -> Roles:
    return Roles(
        nodes=tuple(cluster.nodes),
        etcd=layout.list_etcd_nodes(cluster),
        router=build_router_layout(cluster),
        groups={name: layout.list_group_nodes(group) for name, group in cluster.groups.items()},
        services={name_service(key): service.nodes for key, service in cluster.services.items() if service.needed_by},
    )


def _check_single_points(cluster: Cluster) -> list[Finding]:
    name = "single point of failure"
    roles = _build_roles(cluster)
    if not cluster.datasystem.breaker.enabled:
        formats = {key: compute_block_format(cluster, group) for key, group in cluster.groups.items()}
        users = tuple(key for key, blocks in formats.items() if stores_in_workers(cluster, blocks))
        roles = replace(roles, groups_without_breaker=users)
    found = [Finding.warning(name, p.text, advice=p.cure) for p in find_single_points(roles)]
    return found if found or cluster.has_one_node else [Finding.ok(name, "none")]


def _describe_finding(finding: Finding) -> FindingJson:
    described: FindingJson = {
        "name": finding.name,
        "severity": finding.severity.value,
        "message": finding.message,
        "needed": finding.needed,
        "advice": finding.advice,
    }
    if finding.note:
        described["note"] = finding.note
    return described


def format_findings(findings: list[Finding]) -> list[str]:
    lines = []
    for finding in sorted(findings, key=lambda finding: _SEVERITIES.index(finding.severity.value)):
        title = f"{finding.severity.value:<{_WIDTH}}  {finding.name}: {sanitize_text(finding.message)}"
        explanations = (("needed", finding.needed), ("advice", finding.advice), ("note", finding.note))
        details = [f"{name}: {sanitize_text(text)}" for name, text in explanations if text]
        if finding.severity in ("good", "not here"):
            lines.append(f"{title} ({', '.join(details)})" if details else title)
        else:
            lines += [title, *(f"{'':<{_WIDTH}}    {detail}" for detail in details)]
    return lines


def _has_daemon(args: argparse.Namespace) -> bool:
    try:
        return DaemonClient(locate_daemon(args), STATUS_TIMEOUT_S).get("/livez")[0] == 200
    except (CommandFailed, UsageError):
        return False


def _check_over_ssh(file: ClusterFile, args: argparse.Namespace) -> tuple[list[Finding], list[str]]:
    """Return the findings, and the lines of the `deploy` section for `--container`."""
    from yrnode.deploy.checks.old_containers import NAME, compare_old_containers
    from yrnode.deploy.hosts.fleet import HostsFailed

    supplies = read_supplies(args, file.cluster.deploy)
    if not args.container:
        return _check_all_hosts(file, args, supplies), []
    try:
        old = compare_old_containers(file.cluster, args.container, supplies)
    except HostsFailed as e:
        return [Finding.blocker(NAME, line) for line in e.lines], []
    return old.add_findings(_check_all_hosts(file, args, old.supplies)), list(map(sanitize_text, old.section))


def _check_all_hosts(file: ClusterFile, args: argparse.Namespace, supplies: Supplies) -> list[Finding]:
    from yrnode.deploy.hosts.fleet import HostsFailed
    from yrnode.deploy.phases import run_checks
    from yrnode.deploy.plan.deploy_run import CheckOptions
    from yrnode.deploy.trial import check_plan

    try:
        with open_hosts(file, args, supplies) as hosts:
            found = run_checks(hosts, CheckOptions(is_trial=args.trial, is_quick=args.quick))
            if args.trial:
                found += check_plan(hosts)
            # The report has the name before each message.
            return [replace(f, message=f.message.replace(f": {f.name}: ", ": ", 1)) for f in found]
    except HostsFailed as e:
        return [Finding.blocker("hosts", line) for line in e.lines]


def _check_host(file: ClusterFile, args: argparse.Namespace) -> tuple[list[Finding], list[str]]:
    """Check this host, and return the findings and notes for the operator.

    Raises UsageError if the cluster cannot run.
    """
    cluster = file.cluster
    try:
        node = identify_node(cluster, args.node, prefer_saved=True)
    except UsageError as e:
        # A file may be checked on any host, but a node that is named must be in it.
        if args.node or os.environ.get("YRNODE_NODE"):
            raise
        return _report_unchecked_host(cluster, str(e), is_node=args.trial or bool(list_local_nodes(cluster))), []
    is_here = find_interface(cluster.nodes[node].address) is not None
    if may_join_without_tls(os.environ) and not cluster.has_own_certificates and lacks_default_certificates(cluster):
        cluster = load_cluster(file.path)
    context = create_context(cluster, node, file.text, is_here=is_here, is_trial=args.trial)
    host, specs = context.host, context.specs
    notes = [*describe_proxy_variables(host, specs), *preflight.describe_variables(host, specs)]
    if not is_here:
        problem = check_address(cluster, node).detail
        return _report_unchecked_host(
            cluster, problem, is_node=args.trial or node in list_saved_nodes(cluster)
        ), notes
    return check_node(context, lambda _: _check_other_nodes(cluster, args), is_quick=args.quick), notes


def _report_unchecked_host(cluster: Cluster, problem: str, *, is_node: bool) -> list[Finding]:
    """Return the findings about the file alone, and one that this host was not checked.

    That one is a blocker if yrnode is meant to run here (`is_node`). On other hosts it is usual to check only the
    file.
    """
    create = Finding.blocker if is_node else Finding.warning
    found = [host_checks.evaluate_etcd_settings(cluster), *rank_devices.evaluate_rank_devices(cluster)]
    found += check_proxy(cluster)
    return apply_warn_only(
        [*found, create("this host", f"only the file was checked: {problem}").as_unchecked()], cluster
    )


def _check_other_nodes(cluster: Cluster, args: argparse.Namespace) -> list[Finding]:
    """Return findings on how other nodes differ from this one, as the running daemon reports it."""
    if len(cluster.nodes) == 1:
        return [Finding.not_applicable(node_differences.NAME, "the cluster has one node")]
    try:
        status = DaemonClient(locate_daemon(args), STATUS_TIMEOUT_S).get_json("/status")
    except (CommandFailed, UsageError) as e:
        return [Finding.not_applicable(node_differences.NAME, f"no status from the running yrnode: {e}")]
    peers = node_differences.parse_peer_status(status.get("peers", {}))
    return node_differences.evaluate_node_differences(peers, cluster.nodes)
