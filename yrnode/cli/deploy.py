"""`yrnode deploy`: checks the hosts of a cluster file, shows a plan, asks, and brings them to serving."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from yrnode.cli.argument_types import add_start_timeout
from yrnode.cli.changes import format_changes, print_progress
from yrnode.cli.control import require_confirmation
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.host_options import add_host_options, read_supplies
from yrnode.cli.removal import add_removal_options, run_removal
from yrnode.cli.table import print_json
from yrnode.cli.traffic_check import add_traffic_options, read_traffic_options
from yrnode.config.load import ClusterFile, read_file_to_run
from yrnode.deploy import phases
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts, connect_hosts
from yrnode.deploy.hosts.findings import reject_blockers
from yrnode.deploy.hosts.fleet import format_by_node
from yrnode.deploy.hosts.machine import Supplies
from yrnode.deploy.plan.container_notes import format_rounds
from yrnode.deploy.plan.deploy_run import CheckOptions, DeployRun
from yrnode.deploy.plan.plan import Plan
from yrnode.deploy.plan.planning import plan_deployment
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.text import shorten_names
from yrnode.programs.base.preflight import ports
from yrnode.programs.base.preflight.finding import Severity

if TYPE_CHECKING:
    from yrnode.interface.commands import DeploymentJson


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", nargs="?", help="the cluster file (default: that of --config)")
    parser.add_argument(
        "--dry-run", action="store_true", help="check the hosts and show the plan, without changing anything"
    )
    parser.add_argument(
        "--allow-differences", action="store_true", help="only warn if hosts differ in versions or in a model's files"
    )
    parser.add_argument(
        "--switch",
        action="store_true",
        help="check and install while the old deployment serves, and start as soon as you have stopped it",
    )
    parser.add_argument(
        "--secure",
        action="store_true",
        help="give a cluster from 0.6.0 or earlier certificates for etcd and keys for the cache; this stops it once",
    )
    parser.add_argument(
        "--filter",
        action="store_true",
        help="give a cluster from 0.7.0 or earlier the port filter, with a rolling update of the ranks and the cache",
    )
    add_start_timeout(parser, "how long to wait until the cluster serves")
    add_traffic_options(parser)
    add_host_options(parser)
    add_removal_options(parser)


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    if args.remove or args.purge:
        if other := next((name for name in ("switch", "secure", "filter") if getattr(args, name)), ""):
            raise UsageError(f"deploy: --{other} cannot be combined with --remove or --purge")
        return run_removal(args)
    file = read_file_to_run(args.file or args.config)
    if args.node is not None and list(file.cluster.nodes) != [args.node]:
        advice = "leave it out, or try a change on one group with yrnode apply and yrnode rollout GROUP"
        raise UsageError(f"deploy: --node needs --remove, because deploy always changes all hosts; {advice}")
    if args.filter and not file.cluster.network.filter:
        raise UsageError(f"{file.path}: network.filter is false; remove that key to use --filter")
    supplies = read_supplies(args, file.cluster.deploy)
    deployment = _deploy(args, file, supplies)
    if deployment.plan.stopped and not args.dry_run:
        deployment = _deploy(args, file, supplies, is_continued=True)
    print_json(args, _describe_result(deployment, is_dry_run=args.dry_run))
    for line in deployment.failures:
        print(line, file=sys.stderr)
    return 1 if deployment.failures else 0


def _deploy(
    args: argparse.Namespace, file: ClusterFile, supplies: Supplies, *, is_continued: bool = False
) -> DeployRun:
    """Check, plan and act. If the plan stops nodes, only that is done. `is_continued`: it has been done."""
    report = partial(print_progress, args)
    state = "the nodes are stopped, and not secured yet; deploy again" if is_continued else "nothing was changed"
    with contextlib.ExitStack() as connections:
        with _report_interruption(state):
            hosts = connections.enter_context(
                connect_hosts(file, supplies, report, needs_all=False, secures=args.secure, filters=args.filter)
            )
            warnings = _check_hosts(hosts, args, state)
            plan = plan_deployment(hosts, is_unattended=args.yes)
            if is_continued and plan.stopped:
                raise CommandFailed(
                    f"{shorten_names(plan.stopped)}: another program has started yrnode again; {state}"
                )
            report(*(f"warning: {line}" for line in plan.warnings), *_format_plan(hosts, plan))
            if args.switch and plan.is_stopped:
                report("  before the start, wait until you have stopped the old deployment")
            if plan.has_work and not args.dry_run and not is_continued:
                require_confirmation(args, "deploy", "Deploy?")
        confirm = None if args.yes else partial(require_confirmation, args, "deploy")
        deployment = DeployRun(
            hosts,
            plan,
            args.timeout,
            confirm,
            [*plan.reversals, *warnings, *plan.warnings],
            is_switch=args.switch,
            traffic=read_traffic_options(args),
        )
        changes = (phases.STOP,) if plan.stopped else phases.CHANGES
        for phase in () if args.dry_run else changes:
            with _report_interruption(phase.if_interrupted, "to finish, run the same command again"):
                phases.run_change(phase, deployment)
    return deployment


@contextlib.contextmanager
def _report_interruption(state: str, *advice: str) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        # Ctrl-C also ends a reader such as tee.
        with contextlib.suppress(OSError):
            print(f"\ndeploy: interrupted: {state}", *advice, sep="\n", file=sys.stderr)
        raise


def _check_hosts(hosts: ConnectedHosts, args: argparse.Namespace, state: str) -> list[str]:
    """Print and return the warnings. Raises SeveralFailures with the blockers, and with the `state` of the hosts."""
    findings = phases.run_checks(hosts, CheckOptions(is_trial=args.switch, allows_differences=args.allow_differences))
    if args.switch:
        findings = [f for f in findings if f.severity is not Severity.EXPECTED or f.is_unchecked]
    shown = (finding.line for finding in findings if finding.severity in (Severity.WARNING, Severity.EXPECTED))
    warnings = [*hosts.file.warnings, *shown]
    print_progress(args, *(f"warning: {line}" for line in warnings))
    has_port_blocker = any(f.name == ports.NAME and f.severity is Severity.BLOCKER for f in findings)
    if has_port_blocker and not args.switch and not any(node.is_running for node in hosts.nodes):
        print_progress(args, "if your old deployment serves on the ports below, leave it running and add --switch")
    reject_blockers(findings, state)
    return warnings


def _describe_result(deployment: DeployRun, *, is_dry_run: bool) -> DeploymentJson:
    plan = deployment.plan
    return {
        "steps": plan.steps,
        "changes": plan.changes,
        "rounds": [
            {"nodes": list(r.nodes), "groups": list(r.groups), "outages": list(r.outages)}
            for r in plan.replacement.rounds
        ],
        "warnings": [*deployment.warnings, *plan.securing],
        "left_out": deployment.hosts.left_out,
        "endpoints": [] if is_dry_run else deployment.status["traffic"]["endpoints"],
        "max_model_len": deployment.max_model_len,
    }


def _format_plan(hosts: ConnectedHosts, plan: Plan) -> Iterator[str]:
    if not plan.has_work:
        yield "the hosts have this file and this yrnode"
        return
    yield f"plan for cluster {hosts.cluster.cluster}:"
    yield from (f"  warning: {line}" for line in plan.reversals)
    yield from (f"  {line}" for line in format_by_node((name, "; ".join(s)) for name, s in plan.steps.items() if s))
    yield from (f"  {line}" for line in plan.securing)
    yield from (f"  {line}" for line in format_rounds(plan.replacement.rounds))
    if plan.pending:
        yield f"  roll out what a previous apply left pending: {', '.join(plan.pending)}"
    if plan.replaced:
        yield f"  apply and roll out {hosts.file.path}, which differs from the running revision {plan.replaced}:"
        yield from (f"  {line}" for line in format_changes(plan.changes) or ["  no value has changed"])
