"""`yrnode deploy`: checks the hosts of a cluster file, shows a plan, asks, and brings them to serving."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from yrnode.cli.argument_types import add_time_option
from yrnode.cli.changes import format_changes, print_progress
from yrnode.cli.control import require_confirmation
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.host_options import add_host_options, read_supplies
from yrnode.cli.removal import add_removal_options, run_removal
from yrnode.cli.table import print_json
from yrnode.config.load import read_file_to_run
from yrnode.extras.deploy import steps
from yrnode.extras.deploy.container_notes import format_rounds
from yrnode.extras.deploy.fleet import format_by_node
from yrnode.extras.deploy.lengths import report_lengths
from yrnode.extras.deploy.plan import Plan, build_plan
from yrnode.extras.deploy.sick_hosts import check_site
from yrnode.extras.deploy.site import Site, open_site
from yrnode.model.errors import SeveralFailures, UsageError
from yrnode.programs.base.preflight.finding import Finding, Severity

if TYPE_CHECKING:
    from yrnode.interface.commands import DeploymentJson


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", nargs="?", help="the cluster file (default: that of --config)")
    parser.add_argument(
        "--dry-run", action="store_true", help="check the hosts and show the plan, but change nothing"
    )
    parser.add_argument(
        "--allow-differences", action="store_true", help="only warn if hosts differ in versions or in a model's files"
    )
    add_time_option(parser, "--timeout", "1h", "how long to wait until the cluster serves")
    add_host_options(parser)
    add_removal_options(parser)


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    if args.remove or args.purge:
        return run_removal(args)
    report = partial(print_progress, args)
    file = read_file_to_run(args.file or args.config)
    if args.node is not None and list(file.cluster.nodes) != [args.node]:
        advice = "leave it out, or try a change on one group with yrnode apply and yrnode rollout GROUP"
        raise UsageError(f"deploy: --node needs --remove, because deploy always changes all hosts; {advice}")
    with open_site(file, read_supplies(args, file.cluster.deploy), report, needs_all=False) as site:
        findings = check_site(site, allows_differences=args.allow_differences)
        warnings = [*site.file.warnings, *(f.line for f in findings if f.severity is not Severity.BLOCKER)]
        report(*(f"warning: {line}" for line in warnings))
        _reject_blockers(findings, "nothing was changed")
        plan = build_plan(site, is_unattended=args.yes)
        report(
            *(f"warning: {line}" for line in plan.warnings),
            *(_format_plan(site, plan) if plan.has_work else ["the hosts have this file and this yrnode"]),
        )
        result: DeploymentJson = {
            "steps": plan.steps,
            "changes": plan.changes,
            "rounds": [
                {"nodes": list(r.nodes), "groups": list(r.groups), "outages": list(r.outages)}
                for r in plan.replacement.rounds
            ],
            "warnings": [*warnings, *plan.warnings],
            "left_out": site.left_out,
            "endpoints": [],
            "max_model_len": {},
        }
        if not args.dry_run:
            if plan.has_work:
                require_confirmation(args, "deploy", "Deploy?")
                _reject_blockers(steps.install_files(site, plan), "nothing was started")
            steps.run_nodes(site, plan, args.timeout)
            steps.roll_out(
                site,
                plan.members[0],
                args.timeout,
                None if args.yes else partial(require_confirmation, args, "deploy", "Roll out?"),
            )
            status = steps.wait_until_serving(site, args.timeout)
            result["endpoints"] = status["traffic"]["endpoints"]
            report(status["service"]["headline"])
            if site.left_out:
                report(f"left out: {', '.join(site.left_out)}")
            result["max_model_len"] = report_lengths(site)
            report(*(f"for clients: model {', '.join(e['models'])} at {e['url']}" for e in result["endpoints"]))
    print_json(args, result)
    return 0


def _reject_blockers(findings: Sequence[Finding], outcome: str) -> None:
    if lines := [finding.line for finding in findings if finding.severity is Severity.BLOCKER]:
        raise SeveralFailures(*lines, f"deploy: {outcome}")


def _format_plan(site: Site, plan: Plan) -> Iterator[str]:
    yield f"plan for cluster {site.cluster.cluster}:"
    yield from (f"  {line}" for line in format_by_node((name, "; ".join(s)) for name, s in plan.steps.items() if s))
    yield from (f"  {line}" for line in format_rounds(plan.replacement.rounds))
    if plan.pending:
        yield f"  roll out what an earlier apply has left pending: {', '.join(plan.pending)}"
    if plan.replaced:
        yield f"  apply and roll out {site.file.path}, which differs from the running revision {plan.replaced}:"
        yield from (f"  {line}" for line in format_changes(plan.changes) or ["  no value has changed"])
