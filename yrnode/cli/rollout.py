"""`yrnode rollout`: restarts one target after another with the current revision, and stops at the first failure.

The loop runs here, without state in etcd. If it is interrupted, the present target finishes by itself, and the next
`yrnode rollout` continues.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from yrnode.cli.argument_types import add_start_timeout, add_time_option
from yrnode.cli.changes import format_changes, print_progress
from yrnode.cli.client import DaemonClient, DaemonUnreachable, locate_daemon
from yrnode.cli.control import add_request_options, describe_unfinished, report_saved, require_confirmation
from yrnode.cli.table import print_json
from yrnode.cli.traffic_check import (
    RolloutTraffic,
    add_traffic_options,
    format_rollback_command,
    list_updated_replicas,
    read_traffic_options,
)
from yrnode.deploy.traffic_polling import CONTINUE_QUESTION, STOPPED_AT_WARNING
from yrnode.model.cause import Reason
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.event import EventType
from yrnode.model.lifecycle import Tier
from yrnode.model.revision import ConfigChange, RolloutState
from yrnode.model.rollout_target import RolloutProgress, TargetStatus
from yrnode.model.traffic_check import TrafficCheck
from yrnode.model.units import format_time_span
from yrnode.policy.revisions import rollout_order
from yrnode.policy.revisions.traffic_check import INTENDED_CHANGE, TrafficResult
from yrnode.util.start_wait import StartWait

if TYPE_CHECKING:
    from yrnode.interface.commands import RolloutJson
    from yrnode.interface.revisions import ConfigJson, RolloutPlanJson, TargetJson
    from yrnode.interface.status import StatusJson

_POLL_PERIOD_S = 0.2
_DRAIN_POLL_PERIOD_S = 1.0
_REQUEST_TIMEOUT_S = 15.0
_UNREACHABLE_TIMEOUT_S = 60.0
_ROLLBACK_TIMEOUT_S = 30.0
"""How long after its drain a rollback has to begin."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "targets",
        metavar="TARGET",
        nargs="*",
        help="a group, cache, router, etcd or service/NAME (default: all that are pending)",
    )
    add_time_option(
        parser, "--drain", "1m", "how long ranks and routers wait for in-flight requests; 0s restarts immediately"
    )
    add_start_timeout(parser, "how long to wait for each target")
    parser.add_argument(
        "--force", action="store_true", help="continue even if a node or vLLM's parser rejected the revision"
    )
    add_traffic_options(parser)
    parser.add_argument(
        "--stop-at-warning",
        action="store_true",
        help="exit with 1 instead of restarting the next target after a warning of the traffic check",
    )
    parser.add_argument(
        "--warning-confirmed",
        action="store_true",
        help="continue after the warning at which the last command stopped",
    )
    add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    """Roll out, and return 0 once all targets are ready.

    Raises CommandFailed at the first rejection, rollback or failure.
    """
    result = Rollout(args, DaemonClient(locate_daemon(args, warn=False), _REQUEST_TIMEOUT_S)).run()
    print_json(args, result)
    return 0


def roll_out_pending(args: argparse.Namespace, client: DaemonClient) -> RolloutJson:
    """Roll out the pending targets for another command, with the defaults of `yrnode rollout`."""
    add_arguments(parser := argparse.ArgumentParser())
    shared = {name: getattr(args, name) for name in ("yes", "output", "traffic_check", "traffic_timeout")}
    return Rollout(parser.parse_args([], argparse.Namespace(**shared)), client).run()


def read_config(client: DaemonClient) -> ConfigJson:
    config: ConfigJson = client.post("/control/config", {})
    return config


def _name_target(target: TargetJson) -> str:
    return f"{target['name']} on {target['node']}" if target["node"] else target["name"]


def _list_replicas(config: ConfigJson) -> list[str]:
    return [name for names in config["replica_sets"] for name in names]


def _parse_statuses(config: ConfigJson) -> list[TargetStatus]:
    """Convert the daemon's targets, with only the fields that the order of a rollout depends on.

    A later daemon may report an unknown progress, which counts as waiting.
    """
    known = {progress.value: progress for progress in RolloutProgress}
    return [
        TargetStatus(
            name=target["name"],
            node=target["node"],
            tier=Tier(target["tier"]),
            rollout=RolloutState(attempt=target["attempt"]),
            progress=known.get(target["progress"], RolloutProgress.WAITING),
            is_pending=target["pending"],
            is_removed=target["removed"],
            has_returned=target["returned"] is not None,
            changes=tuple(ConfigChange(c["key"], c["old_value"], c["new_value"]) for c in target["changes"]),
            needed_by=tuple(target["needed_by"]),
            fenced_nodes=tuple(target["fenced_nodes"]),
        )
        for target in config["targets"]
    ]


class Rollout:
    def __init__(self, args: argparse.Namespace, client: DaemonClient) -> None:
        self._args = args
        self._client = client
        self._printed = set[str]()
        self._config = read_config(client)
        self._traffic = RolloutTraffic(args, client, self._require_no_failure)

    def run(self) -> RolloutJson:
        args = self._args
        number = self._config["revision"]
        if self._config["blocker"]:
            raise CommandFailed(f"rollout: {self._config['blocker']}")
        known = dict.fromkeys(target["name"] for target in self._config["targets"])
        if unknown := [name for name in args.targets if name not in known]:
            raise UsageError(f"rollout: there is no target {unknown[0]!r}; there are: {', '.join(known)}")
        self._print(*self._config["notes"])
        config = self._config if args.dry_run else self._wait_for_earlier_rollout()
        order = self._select_targets(config)
        skipped = [*order.returned, *order.held]
        targets = {_name_target(target): target for target in config["targets"]}
        self._print(*dict.fromkeys(map(_describe_left_out, order.left_out)))
        steps = self._plan_steps([targets[step.label] for step in order.steps])
        if steps:
            self._print(f"rollout of revision {number}:", *(line for step in steps for line in _format_step(*step)))
        elif not skipped and not order.left_out:
            self._print(f"nothing to roll out: no process differs from revision {number}")
        if steps and not args.dry_run:
            require_confirmation(args, "rollout", "Continue?")
            self._carry_out(steps, config)
            if any(target["tier"] == Tier.ROUTER for target, _ in steps):
                try:
                    self._drain_removed_groups()
                except (CommandFailed, UsageError) as e:
                    self._print(f"not waiting for the requests of removed groups: {e}")
        return {
            "revision": number,
            "changed": bool(steps),
            "steps": [plan for _, plan in steps],
            "skipped": skipped,
            "left_out": {status.label: list(status.fenced_nodes) for status in order.left_out},
            "traffic": self._traffic.results,
        }

    def _carry_out(self, steps: list[tuple[TargetJson, RolloutPlanJson]], config: ConfigJson) -> None:
        # An interrupted command may not have checked its last replica, whose siblings are about to follow it.
        unchecked = list_updated_replicas([target["name"] for target, _ in steps], config)
        results = self._check_traffic(unchecked, config)
        if not self._args.warning_confirmed:
            self._confirm_warnings(results)
        pending = {t["name"] for t in config["targets"] if t["pending"] and t["tier"] == Tier.ENGINE}
        for position, (target, plan) in enumerate(steps, 1):
            started_at = time.monotonic()
            self._roll_out(target, allow_outage=plan["has_outage"])
            updated = pending.intersection((target["name"], *plan["joined"]))
            results = self._check_traffic(updated, config, time.monotonic() - started_at)
            if position < len(steps):
                self._confirm_warnings(results)

    def _confirm_warnings(self, results: list[TrafficResult]) -> None:
        if any(result.needs_confirmation for result in results):
            if self._args.stop_at_warning:
                raise CommandFailed(f"rollout: {STOPPED_AT_WARNING}")
            require_confirmation(self._args, "rollout", CONTINUE_QUESTION)

    def _check_traffic(
        self, updated: Collection[str], before: ConfigJson, restart_s: float = 0.0
    ) -> list[TrafficResult]:
        """Run the traffic check on the updated groups. If one fails, roll it back and raise CommandFailed."""
        results = self._traffic.check_groups(updated, before, restart_s)
        if failed := next((result for result in results if result.failure), None):
            self._roll_back(failed.group.name, failed.failure)
        return results

    def _require_no_failure(self, groups: Collection[str]) -> ConfigJson:
        status = next(self._poll_status("the traffic check"))
        for target in status["config"]["targets"]:
            if target["name"] in groups:
                self._raise_failure(target, status)
        return status["config"]

    def _roll_back(self, name: str, failure: str) -> NoReturn:
        """Request the rollback, and report it like that after any other failure."""
        config = read_config(self._client)
        command = format_rollback_command(name, config)
        request = {"target": name, "revision": self._config["id"], "failure": failure, "drain_s": self._args.drain}
        obstacle = "its rollback has not begun, and is withdrawn if no other replica serves"
        try:
            self._client.post("/control/rollback", request)
        except CommandFailed as e:
            obstacle = f"it cannot roll back automatically ({e})"
        else:
            self._print(f"{name}: failed the traffic check; draining")
            deadline = time.monotonic() + self._args.drain + _ROLLBACK_TIMEOUT_S
            while time.monotonic() < deadline:
                status = next(self._poll_status(f"the rollback of {name}"))
                for target in status["config"]["targets"]:
                    if target["name"] == name and target["returned"]:
                        if kept := ", ".join(list_updated_replicas([name], status["config"])):
                            self._print(f"{kept}: the new revision stays; to roll back there too: {command}")
                        self._raise_failure(target, status)
                time.sleep(_POLL_PERIOD_S)
        raise CommandFailed(f"rollout {name}: {name} {failure}; {obstacle}; to roll back: {command}")

    def _print(self, *lines: str) -> None:
        print_progress(self._args, *lines)

    def _print_once(self, line: str, key: str = "") -> None:
        """Print a line unless it was printed before. `key` identifies the line if its text may change."""
        if (key or line) not in self._printed:
            self._printed.add(key or line)
            self._print(line)

    def _poll_status(self, subject: str) -> Iterator[StatusJson]:
        """Yield the status until `--timeout`. The daemon and etcd may restart meanwhile."""
        answered_at = time.monotonic()
        wait = StartWait(self._args.timeout)
        status: StatusJson | None = None
        while not wait.is_over([status]):
            try:
                status = self._client.get_json("/status?rollout=1")
            except DaemonUnreachable:
                if time.monotonic() - answered_at >= _UNREACHABLE_TIMEOUT_S:
                    raise
            else:
                answered_at = time.monotonic()
                if status and not status["config"]["blocker"]:
                    yield status
            time.sleep(_POLL_PERIOD_S)
        raise CommandFailed(
            f"rollout: stopped waiting for {subject} after {format_time_span(wait.limit_s)}; see yrnode status"
        )

    def _wait_for_earlier_rollout(self) -> ConfigJson:
        busy: list[TargetStatus] = []
        for status in self._poll_status("a previous rollout"):
            config = status["config"]
            on_trial = {target.label for target in busy if not target.has_returned}
            for target in config["targets"]:
                if _name_target(target) in on_trial:
                    self._raise_failure(target, status)
            busy = rollout_order.list_busy_targets(_parse_statuses(config), _list_replicas(config))
            if not busy or self._args.force:
                break
            goal = "is ready" if busy[0].tier is Tier.ETCD else "has restarted"
            self._print_once(f"waiting until {busy[0].label} {goal}")
        return config

    def _select_targets(self, config: ConfigJson) -> rollout_order.RolloutOrder:
        statuses = _parse_statuses(config)
        if names := self._args.targets:
            named = rollout_order.order_named_targets(statuses, names)
            # If all of them need a fenced node, the command fails with the rejection of the first.
            steps = [status for status in named if not status.fenced_nodes] or named
            return rollout_order.RolloutOrder(steps, [], [], [status for status in named if status not in steps])
        returns = {target["name"]: found for target in config["targets"] if (found := target["returned"])}
        if read_traffic_options(self._args).check is TrafficCheck.OFF:
            # The message of such a rollback has advised this option.
            intended = {name for name, found in returns.items() if INTENDED_CHANGE in found["reason"]}
            statuses = [replace(each, has_returned=False) if each.name in intended else each for each in statuses]
        order = rollout_order.order_pending_targets(statuses, _list_replicas(config))
        for name in order.returned:
            self._print(
                f"skipping {name}: revision {returns[name]['from']} failed: {returns[name]['reason']}",
                f"  to try again: yrnode rollout {name}",
            )
        self._print(*(f"skipping {name} too; to roll it out anyway: yrnode rollout {name}" for name in order.held))
        return order

    def _plan_steps(self, targets: list[TargetJson]) -> list[tuple[TargetJson, RolloutPlanJson]]:
        """Plan the step of each target with a dry run, so that all are checked before the first one restarts."""
        steps: list[tuple[TargetJson, RolloutPlanJson]] = []
        for target in targets:
            if not any(target["name"] in plan["joined"] for _, plan in steps):
                plan = self._request_step(target, dry_run=True)
                steps = [(earlier, its) for earlier, its in steps if earlier["name"] not in plan["joined"]]
                steps.append((target, plan))
        return steps

    def _request_step(self, target: TargetJson, **options: bool) -> RolloutPlanJson:
        """Request the rollout of one target, and wait until the nodes and vLLM have checked the revision."""
        args = self._args
        body = {"target": target["name"], "node": target["node"], "revision": self._config["id"], **options}
        for _ in self._poll_status("the checks"):
            plan: RolloutPlanJson = self._client.post(
                "/control/rollout", {**body, "drain_s": args.drain, "force": args.force, "reason": args.reason}
            )
            if not plan["waiting_for"]:
                break
            self._print_once(f"waiting for {plan['waiting_for'][0]}")
        return plan

    def _roll_out(self, target: TargetJson, *, allow_outage: bool) -> None:
        name = _name_target(target)
        started_at = time.monotonic()
        plan = self._request_step(target, allow_outage=allow_outage)
        report_saved("rollout", plan)
        verb = "stopping" if target["removed"] else "restarting"
        for status in self._poll_status(name):
            targets = status["config"]["targets"]
            own = next((t for t in targets if _name_target(t) == name), None)
            joined = [t for t in targets if t["name"] in plan["joined"] and not t["fenced_nodes"]]
            found = [t for t in targets if t is own or t in joined]
            is_only_router = target["tier"] == Tier.ROUTER and not target["node"]
            if own is None and (target["removed"] or is_only_router):
                self._print(f"{name}: removed")
                return
            if own is None or own["progress"] == "requested":
                self._print_once(f"{name}: {'draining' if plan['drain_s'] else verb}")
                continue
            if own["attempt"] < plan["attempt"]:
                raise CommandFailed(f"rollout {name}: {_explain_missing_request(own, plan, status)}")
            if target["removed"] and own["removed"]:
                self._print_once(f"{name}: {verb}")
                continue
            self._print_progress(name, plan, status)
            for part in found:
                self._raise_failure(part, status)
            if own["revision"] != self._config["revision"]:
                raise CommandFailed(f"rollout {name}: it has revision {own['revision']} instead; see yrnode events")
            if all(part["progress"] in ("ready", "stopped") for part in found):
                duration = format_time_span(time.monotonic() - started_at)
                self._print(f"{name}: {own['progress']} with revision {own['revision']} after {duration}")
                return

    def _drain_removed_groups(self) -> None:
        """Wait for the requests of the groups that the file has removed.

        They have just left the router, and the operator's next command stops them.
        """
        deadline = time.monotonic() + self._args.drain
        groups = (target for target in read_config(self._client)["targets"] if target["tier"] == Tier.ENGINE)
        for name in (group["name"] for group in groups if group["removed"] and group["progress"] != "stopped"):
            while (count := self._count_requests(name)) != 0 and time.monotonic() < deadline:
                waiting = describe_unfinished(count) if count else "its requests"
                self._print_once(f"{name}: has left the router; waiting for {waiting}", key=f"{name} drains")
                time.sleep(_DRAIN_POLL_PERIOD_S)
            outcome, flag = ("all requests finished", "") if count == 0 else ("may still have requests", " --drain")
            self._print(f"{name}: {outcome}; it runs until: yrnode stop {name}{flag}")

    def _count_requests(self, group: str) -> int | None:
        impact = self._client.post("/control/stop", {"target": group, "dry_run": True})
        count: int | None = impact["unfinished_requests"]
        return count

    def _print_progress(self, name: str, plan: RolloutPlanJson, status: StatusJson) -> None:
        if (restarting := f"{name}: restarting") not in self._printed:
            for event in self._client.get_json(f"/events?since={plan['seq']}"):
                if event["type"] in (EventType.DRAINED, EventType.DRAIN_TIMEOUT) and event["target"] == name:
                    self._print(f"{name}: {event['message']}")
            self._print_once(restarting)
        for problem in status["problems"]:
            if problem["advice"]["action_needed"] or problem["kind"] in (Reason.START_STUCK, Reason.LOGGED_ERROR):
                detail = f" ({problem['detail']})" if problem["detail"] else ""
                # The text of a problem may change every second.
                self._print_once(f"  problem: {problem['text']}{detail}", key=f"{problem['kind']} {problem['node']}")

    def _raise_failure(self, target: TargetJson, status: StatusJson) -> None:
        name = _name_target(target)
        if returned := target["returned"]:
            failure = f"revision {returned['from']} failed: {returned['reason']}"
            raise CommandFailed(
                f"rollout {name}: {failure}; {name} rolls back to revision {target['revision']} automatically"
            )
        if target["progress"] == "failing":
            own = [i for i in status["incidents"] if any(a.split()[0] == target["name"] for a in i["affected"])]
            cause = f": {own[0]['cause']}" if own else ""
            raise CommandFailed(
                f"rollout {name}: failed with revision {target['revision']}{cause}; see yrnode status"
            )


def _describe_left_out(status: TargetStatus) -> str:
    is_automatic = status.tier is not Tier.ETCD and (status.node or status.progress is not RolloutProgress.READY)
    outlook = "it takes the revision" if is_automatic else "roll it out"
    name = status.name if status.tier is Tier.ETCD else status.label
    return f"leaving out {name}: node {status.fenced_nodes[0]} is fenced; {outlook} when the node rejoins"


def _format_step(target: TargetJson, plan: RolloutPlanJson) -> Iterator[str]:
    effects = [f"{', '.join(plan['substitutes'])} will serve meanwhile"] if plan["substitutes"] else []
    effects += [f"OUTAGE, {plan['outage']}"] if plan["outage"] else []
    effects += ["the cached blocks are lost"] if "cache" in (target["name"], *plan["joined"]) else []
    effects += ["requests wait for the workers"] if target["name"] == "cache" and not plan["joined"] else []
    if plan["drain_s"]:
        effects.append(f"unfinished requests get up to {format_time_span(plan['drain_s'])}")
    elif plan["interrupted"]:
        effects.append("unfinished requests are aborted")
    if target["tier"] == Tier.SERVICE:
        effects.append(f"it {'stops' if target['removed'] else 'restarts'}, and no group restarts")
    effect = "; ".join(effects) or "no request is affected"
    yield f"  {_name_target(target)} (now revision {target['revision']}): {effect}"
    yield from (f"  {line}" for line in format_changes(target["changes"]))
    yield from (f"    also {name}, because {reason}" for name, reason in plan["joined"].items())
    yield from (f"    {warning}" for warning in plan["warnings"])
    if target["removed"]:
        return
    if any(change["key"] == "router.node" for change in target["changes"]):
        yield "    its node changes, so it cannot roll back automatically"
    elif target["good"] is None:
        yield "    it has never been ready, so there is no revision to roll back to"


def _explain_missing_request(target: TargetJson, plan: RolloutPlanJson, status: StatusJson) -> str:
    for name in ("all", target["name"], *plan["joined"]):
        request = status["operator_requests"].get(name)
        if request and request["paused"] and not target["withdrawn"]:
            return f"{name} was paused; the restart follows after: yrnode resume {name}"
    reason = target["withdrawn"] or "another request has replaced it"
    return f"withdrawn, because {reason}; {target['name']} keeps revision {target['revision']}"
