"""Run the traffic check in a deployment: during its rollout, and after each round of new containers.

The check compares real requests to the updated replicas with those to the old ones.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.deploy.ssh.shell import ProgramFailed
from yrnode.deploy.traffic_polling import (
    CONTINUE_QUESTION,
    EVIDENCE_PATH,
    STOPPED_AT_WARNING,
    WARNING_PREFIX,
    describe_missing_relay,
    format_result,
    watch_traffic,
)
from yrnode.model.errors import CommandFailed
from yrnode.model.layout import ROUTER
from yrnode.model.traffic_check import TrafficCheck
from yrnode.policy.revisions.traffic_check import WatchedGroup


def choose_observer(members: Sequence[DeployedNode]) -> DeployedNode:
    """Choose the node whose daemon reads the relay's request records, preferably the router with the virtual IP.

    Without certificates, no other node can read that router's records.
    """
    routers = [node for node in members if node.status and ROUTER in node.status["components"]]
    return max(routers, key=_holds_address, default=members[0])


def _holds_address(node: DeployedNode) -> bool:
    router = node.status["routers"].get(node.name) if node.status else None
    return bool(router and router["holds_address"])


def run_checked_rollout(run: DeployRun, node: DeployedNode, command: Sequence[str]) -> None:
    """Run `yrnode rollout` on the node, and let the operator confirm each warning of its traffic check.

    The command has no terminal. So it ends at a warning, and runs again if the operator agrees.
    """
    options = ["--stop-at-warning"] if run.confirm else []
    while True:
        try:
            node.run_yrnode(*command, *options, on_line=lambda line: _report(run, line))
        except ProgramFailed as e:
            if not (run.confirm and STOPPED_AT_WARNING in str(e)):
                raise
            run.confirm(CONTINUE_QUESTION)
            options = ["--stop-at-warning", "--warning-confirmed"]
        else:
            return


def _report(run: DeployRun, line: str) -> None:
    run.hosts.report(line)
    if line.startswith(WARNING_PREFIX):
        run.warnings.append(line.removeprefix(WARNING_PREFIX))


class ContainerTraffic:
    """The traffic check of a container update, which compares the groups in new containers with those in old ones."""

    def __init__(self, run: DeployRun) -> None:
        self._run = run

    def check_groups(self, groups: Sequence[WatchedGroup]) -> bool:
        """Watch the requests to these groups, and return whether a warning needs the operator's confirmation.

        Raises CommandFailed if one of the groups fails the check.
        """
        run = self._run
        if run.traffic.check is TrafficCheck.OFF or not groups:
            return False
        results = watch_traffic(groups, run.traffic, self._read_evidence, run.hosts.report, has_new_image=True)
        if failed := next((result for result in results if result.failure), None):
            raise CommandFailed(f"{failed.group.name} {failed.failure}")
        for result in results:
            for line in format_result(result, "deploy the previous file"):
                _report(run, line)
        return any(result.needs_confirmation for result in results)

    def confirm_warning(self) -> None:
        """Ask the operator whether to continue despite a warning, except with --yes.

        Raises CommandFailed if the operator declines.
        """
        if self._run.confirm:
            self._run.confirm(CONTINUE_QUESTION)

    def _read_evidence(self, query: dict[str, Any]) -> Sequence[object]:
        node = choose_observer(self._run.members)
        try:
            relays: list[object] | None = node.request_daemon(f"POST {EVIDENCE_PATH}", json.dumps(query))
        except CommandFailed as e:
            # The loss of another host is not evidence against the new containers.
            return [describe_missing_relay(node.name, str(e), is_transient=True)]
        if relays is None:
            return [describe_missing_relay(node.name, "its yrnode does not respond", is_transient=True)]
        return relays
