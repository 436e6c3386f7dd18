"""The rolling update of a running cluster's containers. A replica that then does not serve is rolled back."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING

from yrnode.deploy import lease
from yrnode.deploy.containers.container_state import PREVIOUS
from yrnode.deploy.hosts.fleet import run_on_all
from yrnode.deploy.hosts.health import is_drained_by_deploy
from yrnode.deploy.hosts.node import DAEMON_TIMEOUT_S, POLL_PERIOD_S, DeployedNode
from yrnode.deploy.plan import replacement_status as statuses
from yrnode.deploy.plan.replacement_plan import (
    Batch,
    NodeChange,
    RoleHealth,
    Round,
    choose_watched_groups,
    divide_into_batches,
    list_unplanned_outages,
    order_drains,
)
from yrnode.deploy.plan.replacement_scope import ReplacementScope
from yrnode.deploy.ssh.shell import ProgramFailed
from yrnode.deploy.traffic_check import ContainerTraffic
from yrnode.model.cluster import REQUEST_MARK
from yrnode.model.errors import CommandFailed, SeveralFailures
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.units import format_time_span
from yrnode.util.start_wait import StartWait

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson

MAX_BACKOFF_S = 10.0
_SHARED_ROLES = {ETCD_COMPONENT, *statuses.ROUTER_PARTS}
_REQUEST = ("--yes", f"--reason={REQUEST_MARK}")


class UnplannedOutage(CommandFailed):
    """The next step would cause an outage that the plan did not name."""


class ContainerRollout:
    """Replaces containers in the planned rounds, usually one replica in each.

    `members` are the nodes of the running revision.
    """

    def __init__(
        self,
        scope: ReplacementScope,
        members: Sequence[DeployedNode],
        report: Callable[[str], None],
        traffic: ContainerTraffic,
    ) -> None:
        self._scope = scope
        self._members = {node.name: node for node in members}
        self._report = report
        self._traffic = traffic

    def run(self, timeout_s: float) -> None:
        """Replace the containers round by round.

        After a failed round, raise CommandFailed even if its rollback works.
        """
        # The plan could not see the drain of a node whose container was stopped.
        started = [node for node in self._members.values() if node.machine.container and not node.is_running]
        run_on_all([node for node in started if node.name not in self._scope.nodes], self._end_drain)
        for planned in self._scope.rounds:
            names = ", ".join(planned.nodes)
            nodes = self._select(planned.nodes)
            lease.require_leases(self._select(self._members))
            try:
                if self._may_serve(planned):
                    self._avoid_outage(planned, planned.batches, is_drained=False)
                started_at = time.monotonic()
                self._replace(planned, timeout_s)
                has_doubt = self._check_traffic(planned, time.monotonic() - started_at)
            except UnplannedOutage as e:
                raise CommandFailed(f"{names}: {e}; see yrnode status, and deploy again") from None
            except CommandFailed as e:
                # A lost host may have either image, so a rollback of the others could be what mixes them.
                lease.require_leases(nodes)
                self._report(f"{names}: failed, rolling back to the old container")
                raise SeveralFailures(*_list_lines(e), *self._return_to_old(planned, timeout_s)) from None
            run_on_all(nodes, self._finish)
            if has_doubt and planned is not self._scope.rounds[-1]:
                self._traffic.confirm_warning()
        self._withdraw_images(self._members)

    def _check_traffic(self, planned: Round, restart_s: float) -> bool:
        """Run the traffic check after a round, and return whether the operator should confirm a warning.

        Raises CommandFailed if the round has failed.
        """
        groups = choose_watched_groups(planned, self._scope.rounds, self._read_health(), restart_s)
        return self._traffic.check_groups(groups)

    def _may_serve(self, planned: Round) -> bool:
        """Return whether the round's nodes may be serving.

        The replica of an interrupted run may have started again.
        """
        if all(node.is_running and not node.is_interrupted for node in self._select(planned.nodes)):
            return True
        return not self._read_health().ready_groups.isdisjoint(planned.groups)

    def _withdraw_images(self, names: Iterable[str]) -> None:
        # The loss of another host must not leave a replica half replaced.
        with contextlib.suppress(CommandFailed):
            run_on_all(self._select(names), lease.withdraw_image)

    def _select(self, names: Iterable[str]) -> list[DeployedNode]:
        return [self._members[name] for name in names]

    def _replace(self, planned: Round, timeout_s: float) -> None:
        moving = [name for batch in planned.batches for name in batch]
        for batch in order_drains(planned.batches, self._read_health()):
            run_on_all(self._select(batch), self._drain)
        changing = [node.name for node in self._select(moving) if node.container.changes_image]
        run_on_all(self._select(changing), lease.announce_image)
        # An interrupted run may have announced another image.
        self._withdraw_images(name for name in self._members if name not in changing)
        # A node that an earlier run has replaced may have the only other router.
        run_on_all(self._select(name for name in planned.nodes if name not in moving), self._end_drain)
        for position, batch in enumerate(planned.batches):
            nodes = self._select(batch)
            if all(node.is_running for node in nodes):
                try:
                    self._avoid_outage(planned, planned.batches[position:], is_drained=True)
                except UnplannedOutage:
                    waiting = {name for later in planned.batches[position:] for name in later}
                    if broken := self._list_broken([name for name in planned.nodes if name not in waiting]):
                        raise CommandFailed(f"{broken[0]}: etcd or the router did not become ready") from None
                    raise
            lease.require_leases(self._select(planned.nodes))
            run_on_all(nodes, self._exchange)
            # Its router can then take the address from the next node. The groups wait for their last node.
            run_on_all(nodes, self._end_drain)
        self._wait_until_serving(planned, timeout_s)

    def _return_to_old(self, planned: Round, timeout_s: float) -> Iterator[str]:
        """Roll the round's nodes back to their old containers. Yield lines that describe the outcome."""
        names = ", ".join(planned.nodes)
        nodes = self._select(planned.nodes)
        try:
            begun = [node for node in nodes if node.container.can_return()]
            changes = [NodeChange(node.name, is_running=bool(node.read_status())) for node in begun]
            health = self._read_health()
            batches = divide_into_batches(changes, health, is_at_once=planned.is_at_once)
            for batch in order_drains(batches, health):
                # A broken container may be unable to drain.
                with contextlib.suppress(CommandFailed):
                    run_on_all(self._select(batch), self._drain)
            run_on_all([node for node in nodes if node not in begun], self._end_drain)
            for position, batch in enumerate(batches):
                if not planned.is_at_once and not self._list_broken(batch):
                    self._avoid_outage(planned, batches[position:], is_drained=True)
                lease.require_leases(nodes)
                self._report(f"{', '.join(batch)}: starting the old container")
                run_on_all(self._select(batch), DeployedNode.return_to_old_container)
                run_on_all(self._select(batch), self._end_drain)
            self._withdraw_images(planned.nodes)
            self._wait_until_serving(planned, timeout_s)
        except CommandFailed as e:
            yield from _list_lines(e)
            yield f"{names}: the rollback also failed; see yrnode status, and deploy again"
        else:
            yield f"{names}: rolled back to the old container, which is serving; the cluster file was not applied"
        rounds = self._scope.rounds
        if done := [name for earlier in rounds[: rounds.index(planned)] for name in earlier.nodes]:
            yield f"{', '.join(done)}: the new container stays; to roll back there too, deploy the previous file"

    def _drain(self, node: DeployedNode) -> None:
        status = node.read_status()
        if status is None or node.name in status["operator_requests"]:
            return
        self._report(f"{node.name}: draining")
        try:
            node.run_yrnode("drain", *_REQUEST)
        except ProgramFailed as e:
            # As in a rollout, requests that outlast the drain do not prevent the change.
            self._report(f"{node.name}: {e}")
        # A drain records nothing on a node whose ranks do not run.
        if (status := node.read_status()) and node.name not in status["operator_requests"]:
            node.run_yrnode("stop", node.name, *_REQUEST)

    def _exchange(self, node: DeployedNode) -> None:
        self._report(f"{node.name}: replacing the container")
        node.start_container()
        self._report(f"{node.name}: yrnode runs in {node.container.spec.image}")

    def _end_drain(self, node: DeployedNode) -> None:
        """Start the node's components again if a deployment has drained it. A stop by an operator stays."""
        if is_drained_by_deploy(node.wait_for_daemon()):
            try:
                node.run_yrnode("start", node.name, *_REQUEST)
            except ProgramFailed:
                # The command also exits with 1 while another node of the group is drained.
                if is_drained_by_deploy(node.wait_for_daemon()):
                    raise

    def _finish(self, node: DeployedNode) -> None:
        kept = f"; the old container is kept as {PREVIOUS}" if node.container.keep_replaced() else ""
        self._report(f"{node.name}: done{kept}")

    def _read_health(self) -> RoleHealth:
        found = run_on_all(self._select(self._members), _read_if_reachable)
        return statuses.build_health(found, self._scope.idle_groups)

    def _list_broken(self, names: Sequence[str]) -> list[str]:
        """Return those of the nodes whose daemon, member of etcd or router has ceased to work."""
        broken = []
        for name, status in run_on_all(self._select(names), _read_if_reachable).items():
            needed = _SHARED_ROLES.difference(self._scope.ignored[name])
            if status is None or needed.intersection(statuses.list_unready(status)):
                broken.append(name)
        return broken

    def _avoid_outage(self, planned: Round, batches: Sequence[Batch], *, is_drained: bool) -> None:
        """Wait until other replicas, members of etcd and routers work as the plan has assumed."""

        def list_outages() -> list[str]:
            lease.require_leases(self._select(planned.nodes))
            return list_unplanned_outages(planned, batches, self._read_health(), is_drained=is_drained)

        if outage := _wait(list_outages, StartWait(DAEMON_TIMEOUT_S)):
            raise UnplannedOutage(f"stopped before an outage that the plan did not mention: {outage}")

    def _wait_until_serving(self, planned: Round, timeout_s: float) -> None:
        nodes = self._select(planned.nodes)
        health = self._read_health()
        groups = health.list_groups(planned.nodes)
        # A router may wait for the idle groups.
        waiting = statuses.ROUTER_PARTS if health.idle_groups and not groups else ()

        def list_awaited(node: DeployedNode) -> list[str]:
            status = node.wait_for_daemon()
            ignored = {*self._scope.ignored.get(node.name, ()), *waiting}
            if failure := next(statuses.list_failures(status, groups, ignored), ""):
                raise CommandFailed(failure)
            return [f"{node.name}: {line}" for line in statuses.list_awaited(status, groups, ignored)]

        self._report(f"{', '.join(planned.nodes)}: waiting for {', '.join(groups) or 'the components'}")
        _restart_delayed_groups(nodes, groups)
        wait = StartWait(timeout_s)
        if awaited := _wait(lambda: chain(*run_on_all(nodes, list_awaited).values()), wait, nodes):
            raise CommandFailed(f"after {format_time_span(wait.limit_s)}, {awaited}")


def _read_if_reachable(node: DeployedNode) -> StatusJson | None:
    """Return the node's status, or None if its host is lost. That loss must not leave another replica drained."""
    try:
        return node.read_status()
    except CommandFailed:
        return None


def _restart_delayed_groups(nodes: Sequence[DeployedNode], names: Sequence[str]) -> None:
    """Restart those of the groups that have failed or are in a long backoff.

    Their failures in the other container would otherwise delay or prevent their start.
    """
    groups = {name: group for node in nodes if node.status for name, group in node.status["groups"].items()}
    for name in groups.keys() & names:
        group = groups[name]
        if group["state"] == "failed" or (group["state"] == "stopping" and group["backoff_s"] > MAX_BACKOFF_S):
            nodes[0].run_yrnode("restart", name, "--drain=0s", *_REQUEST)


def _list_lines(error: CommandFailed) -> Sequence[str]:
    return error.lines if isinstance(error, SeveralFailures) else [str(error)]


def _wait(list_awaited: Callable[[], Iterable[str]], wait: StartWait, nodes: Sequence[DeployedNode] = ()) -> str:
    """Poll until `list_awaited` is empty, and return an empty string. After the timeout, return its first item."""
    while (awaited := next(iter(list_awaited()), "")) and not wait.is_over(node.status for node in nodes):
        time.sleep(POLL_PERIOD_S)
    return awaited
