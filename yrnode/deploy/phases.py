"""The order of a deployment: the checks, the plan, and then the changes. A dry run and a trial end with the plan."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from yrnode.deploy import steps
from yrnode.deploy.checks.endpoint_check import request_endpoints
from yrnode.deploy.checks.network_check import check_connections
from yrnode.deploy.checks.old_ranks import check_rank_variables
from yrnode.deploy.checks.sick_hosts import check_hosts
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.lease import require_leases
from yrnode.deploy.plan.deploy_run import CheckOptions, DeployRun
from yrnode.deploy.switch import wait_for_old_deployment
from yrnode.programs.base.preflight.finding import Finding


class DeployPhase(NamedTuple):
    """One step of a deployment that changes the hosts.

    `run` does nothing if the plan has no work for it. `if_interrupted` describes the state that Ctrl-C leaves.
    """

    run: Callable[[DeployRun], None]
    if_interrupted: str


_REPLACING = (
    "each host completes its current step; a drained replica then starts again if its hosts have the same image, "
    "and otherwise stays down"
)

CHECKS: tuple[Callable[[ConnectedHosts, CheckOptions], list[Finding]], ...] = (
    check_hosts,
    check_connections,
    check_rank_variables,
)
STOP = DeployPhase(steps.stop_unsecured_nodes, "the nodes stop, and are not secured yet")
"""It comes before a deployment that secures running nodes. That one checks and plans again, with them stopped."""
CHANGES = (
    DeployPhase(steps.announce_deployment, "nothing was changed"),
    DeployPhase(steps.install_on_hosts, "some files are copied; nothing was started or stopped"),
    DeployPhase(wait_for_old_deployment, "the files are copied; nothing was started or stopped"),
    DeployPhase(steps.apply_to_stopped_cluster, "the cluster is still stopped; some nodes may have the new file"),
    DeployPhase(steps.start_members, "the nodes that have started keep running, and may wait for the others"),
    # An upgrade precedes new containers, so that a rollback needs no earlier yrnode. But it needs healthy nodes.
    DeployPhase(steps.resume_replacement, _REPLACING),
    DeployPhase(steps.upgrade_nodes, "the ranks keep running; some nodes may still have the previous yrnode"),
    DeployPhase(steps.replace_containers, _REPLACING),
    DeployPhase(steps.apply_file, "the file may be the current revision, but its rollout has not begun"),
    DeployPhase(steps.start_new_nodes, "the started nodes keep running; no rollout has begun"),
    DeployPhase(steps.roll_out, "the file is applied; a restart that has begun continues, and the rest is pending"),
    DeployPhase(steps.restart_daemons, "the file is rolled out; some daemons may still use their previous ports"),
    DeployPhase(steps.wait_until_serving, "all changes are made, and the components continue to start"),
    DeployPhase(steps.compare_mounts, "all changes are made, and the cluster serves"),
    DeployPhase(request_endpoints, "all changes are made, and the cluster serves"),
    DeployPhase(steps.report_service, "all changes are made, and the cluster serves"),
)


def run_checks(hosts: ConnectedHosts, options: CheckOptions) -> list[Finding]:
    """Run all checks, also after a blocker. They leave the hosts unchanged. Raises HostsFailed."""
    return [finding for check in CHECKS for finding in check(hosts, options)]


def run_change(phase: DeployPhase, run: DeployRun) -> None:
    """Run one phase. Raises CommandFailed instead if this deployment has lost its lock on a host."""
    require_leases(run.hosts.nodes)
    try:
        phase.run(run)
    except HostsFailed as e:
        require_leases(run.hosts.select(dict(e.problems)))
        raise
