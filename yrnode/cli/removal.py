"""`yrnode deploy --remove`: shows what deployments have created on the hosts, asks, and takes it away."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from yrnode.cli.changes import print_progress
from yrnode.cli.control import require_confirmation
from yrnode.cli.table import print_json
from yrnode.config.load import ClusterFile, read_file_to_run
from yrnode.deploy.hosts.bundles import Bundles
from yrnode.deploy.hosts.connected_hosts import list_ssh_targets
from yrnode.deploy.hosts.fleet import HostsFailed, connect_all, format_by_node, run_on_all
from yrnode.deploy.hosts.machine import StagedMachine, Supplies
from yrnode.deploy.removal.deployment import find_deployment
from yrnode.deploy.removal.host_removal import HostRemoval, remove_from_hosts
from yrnode.model.errors import SeveralFailures, UsageError
from yrnode.model.text import shorten_names

if TYPE_CHECKING:
    from yrnode.interface.commands import DeploymentJson


def add_removal_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("removal").add_argument
    add(
        "--remove",
        action="store_true",
        help="stop the cluster, and remove what deploy has created on its hosts; with --node, only on that one",
    )
    add(
        "--purge", action="store_true", help="with --remove: also remove the stored data, the logs and yrnode's users"
    )


def run_removal(args: argparse.Namespace) -> int:
    if not args.remove:
        raise UsageError("deploy: --purge needs --remove")
    file = read_file_to_run(args.file or args.config)
    machines = _list_machines(file, args)
    with connect_all(machines, needs_all=False) as left_out:
        if len(left_out) == len(machines):
            raise HostsFailed(left_out.items())
        removals = _plan_removals([m for m in machines if m.name not in left_out], file, purge=args.purge)
        warnings = format_by_node((name, f"left out: {reason}") for name, reason in left_out.items())
        if untouched := sorted({m.name for m in machines} - {r.name for r in removals} - left_out.keys()):
            print_progress(args, f"{shorten_names(untouched)}: has nothing that yrnode deploy has created")
        warnings += format_by_node((r.name, line) for r in removals if r.steps for line in r.list_warnings())
        print_progress(args, *(f"warning: {line}" for line in warnings), *_format_plan(file, removals))
        if any(removal.steps for removal in removals) and not args.dry_run:
            require_confirmation(args, "deploy", "Remove, with all stored data?" if args.purge else "Remove?")
            remove_from_hosts(removals, args.timeout, lambda line: print_progress(args, line))
    result: DeploymentJson = {
        "steps": {removal.name: removal.steps for removal in removals},
        "rounds": [],
        "changes": [],
        "warnings": warnings,
        "left_out": left_out,
        "endpoints": [],
        "max_model_len": {},
    }
    print_json(args, result)
    if left_out:
        raise HostsFailed((name, "nothing was removed there; run this again when it responds") for name in left_out)
    return 0


def _list_machines(file: ClusterFile, args: argparse.Namespace) -> list[StagedMachine]:
    targets = list_ssh_targets(file.cluster)
    if args.node is not None and args.node not in targets:
        raise UsageError(f"--node {args.node!r}: {file.path} has only the nodes {shorten_names(list(targets))}")
    # The variable may select a host, or only name the one that the operator works on.
    own = os.environ.get("YRNODE_NODE")
    if args.node is None and own and list(targets) != [own]:
        advice = f"pass --node {own} to remove only that host, or unset the variable to remove all"
        raise UsageError(f"deploy: --remove is ambiguous while YRNODE_NODE is set; {advice}")
    # Nothing is copied, so the programs and packages of the file need not exist any more.
    supplies = Supplies(Bundles(None, {}), args.python or file.cluster.deploy.python or "")
    return [StagedMachine(name, target, supplies) for name, target in targets.items() if args.node in (None, name)]


def _plan_removals(machines: Sequence[StagedMachine], file: ClusterFile, *, purge: bool) -> list[HostRemoval]:
    def plan(machine: StagedMachine) -> HostRemoval | None:
        deployment = find_deployment(machine, file)
        return HostRemoval(deployment, [m.name for m in machines], purge=purge) if deployment else None

    try:
        return list(filter(None, run_on_all(machines, plan).values()))
    except HostsFailed as e:
        raise SeveralFailures(*e.lines, "deploy: nothing was changed") from None


def _format_plan(file: ClusterFile, removals: Sequence[HostRemoval]) -> Iterator[str]:
    steps = format_by_node((removal.name, step) for removal in removals for step in removal.steps)
    yield f"plan to remove cluster {file.cluster.cluster}:" if steps else "there is nothing to remove"
    yield from (f"  {line}" for line in steps)
    if kept := format_by_node((removal.name, text) for removal in removals for text in removal.kept):
        yield "not removed, in addition to all weights and images:"
        yield from (f"  {line}" for line in kept)
