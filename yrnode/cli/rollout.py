"""`yrnode rollout`: restarts one target after another with the current revision, and stops at the first failure.

The loop runs here, without state in etcd. If it is interrupted, the present target finishes by itself, and the next
`yrnode rollout` continues.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from yrnode.cli.argument_types import add_time_option
from yrnode.cli.changes import format_changes, print_progress
from yrnode.cli.client import DaemonClient, DaemonUnreachable, locate_daemon
from yrnode.cli.control import add_request_options, report_saved, require_confirmation
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.event import EventType
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.commands import RolloutJson
    from yrnode.interface.revisions import RolloutPlanJson

_POLL_PERIOD_S = 0.2
_REQUEST_TIMEOUT_S = 15.0
_UNREACHABLE_TIMEOUT_S = 60.0
Json = dict[str, Any]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "targets", metavar="TARGET", nargs="*", help="a group, cache, router or etcd (default: all that are pending)"
    )
    add_time_option(parser, "--drain", "1m", "how long ranks may finish their requests; 0s restarts at once")
    add_time_option(parser, "--timeout", "1h", "how long to wait for each target")
    parser.add_argument(
        "--force", action="store_true", help="also if a node or vLLM's parser has rejected the revision"
    )
    add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    """Return 0 once all targets are ready. CommandFailed at the first rejection, return or failure."""
    result = Rollout(args, DaemonClient(locate_daemon(args, warn=False), _REQUEST_TIMEOUT_S)).run()
    if args.output == "json":
        print(json.dumps(result))
    return 0


def roll_out_pending(args: argparse.Namespace, client: DaemonClient) -> RolloutJson:
    """For another command, with the defaults of this one."""
    add_arguments(parser := argparse.ArgumentParser())
    return Rollout(parser.parse_args([], argparse.Namespace(yes=args.yes, output=args.output)), client).run()


def read_config(client: DaemonClient) -> Json:
    """See `api.config_status`."""
    return dict(client.post("/control/config", {}))


def _name_target(target: Json) -> str:
    return f"{target['name']} on {target['node']}" if target["node"] else str(target["name"])


class Rollout:
    def __init__(self, args: argparse.Namespace, client: DaemonClient) -> None:
        self._args = args
        self._client = client
        self._printed = set[str]()
        self._config = read_config(client)

    def run(self) -> RolloutJson:
        args = self._args
        number = self._config["revision"]
        if self._config["blocker"]:
            raise CommandFailed(f"rollout: {self._config['blocker']}")
        known = dict.fromkeys(target["name"] for target in self._config["targets"])
        if unknown := [name for name in args.targets if name not in known]:
            raise UsageError(f"rollout: there is no target {unknown[0]!r}; there are: {', '.join(known)}")
        self._print(*self._config["notes"])
        targets, skipped = self._select_targets(self._config if args.dry_run else self._wait_for_earlier_rollout())
        steps = self._plan_steps(targets)
        if not steps and not skipped:
            self._print(f"nothing to roll out: no process differs from revision {number}")
        elif steps:
            self._print(
                f"rollout of revision {number}:", *(line for step in steps for line in self._format_step(*step))
            )
        if steps and not args.dry_run:
            if not args.yes:
                require_confirmation("rollout", "Continue?")
            for target, plan in steps:
                self._roll_out(target, allow_outage=plan["has_outage"])
        return {"revision": number, "changed": bool(steps), "steps": [plan for _, plan in steps], "skipped": skipped}

    def _print(self, *lines: str) -> None:
        print_progress(self._args, *lines)

    def _print_once(self, line: str) -> None:
        if line not in self._printed:
            self._printed.add(line)
            self._print(line)

    def _poll_status(self, subject: str) -> Iterator[Json]:
        """Yield the status until `--timeout`. The daemon and etcd may restart meanwhile."""
        started_at = answered_at = time.monotonic()
        while time.monotonic() - started_at < self._args.timeout:
            try:
                status = self._client.get_json("/status")
            except DaemonUnreachable:
                if time.monotonic() - answered_at >= _UNREACHABLE_TIMEOUT_S:
                    raise
            else:
                answered_at = time.monotonic()
                if not status["config"]["blocker"]:
                    yield status
            time.sleep(_POLL_PERIOD_S)
        raise CommandFailed(
            f"rollout: stopped waiting for {subject} after {format_time_span(self._args.timeout)}; see yrnode status"
        )

    def _wait_for_earlier_rollout(self) -> Json:
        """Otherwise the last serving group would stop while the previous one still loads its weights."""
        busy: list[Json] = []
        for status in self._poll_status("an earlier rollout"):
            config: Json = status["config"]
            for target in config["targets"]:
                if any(_name_target(t) == _name_target(target) and not t["returned"] for t in busy):
                    self._raise_failure(target, status)
            has_work = any(t["pending"] and t["progress"] == "ready" for t in config["targets"])
            busy = [t for t in config["targets"] if _is_busy(t, has_work and t["name"] in config["replicas"])]
            if not busy or self._args.force:
                break
            self._print_once(f"waiting until {_name_target(busy[0])} has restarted")
        return config

    def _select_targets(self, config: Json) -> tuple[list[Json], list[str]]:
        """Return those to roll out, and the names of those that have returned from this revision."""
        targets = config["targets"]
        if names := dict.fromkeys(self._args.targets):
            return [t for name in names for t in targets if t["name"] == name and (t["pending"] or t["removed"])], []
        returned = {t["name"]: t["returned"] for t in targets if t["returned"]}
        for name, found in returned.items():
            self._print(
                f"skipping {name}: revision {found['from']} has failed: {found['reason']}",
                f"  to try again: yrnode rollout {name}",
            )
        # The failed rollout has stopped before these, which probably have the same fault or depend on the group.
        held = {"router"} if returned.keys() - {"etcd", "cache", "router"} else set()
        held.update(config["replicas"] if returned.keys() & config["replicas"] else ())
        skipped = [t["name"] for t in targets if t["pending"] and t["name"] in held - returned.keys()]
        self._print(*(f"skipping {name} too; to roll it out anyway: yrnode rollout {name}" for name in skipped))
        pending = [t for t in targets if t["pending"] and t["name"] not in (*returned, *skipped)]
        # A group that does not serve is first, so that it can serve while the others restart.
        order = {"etcd": 0, "cache": 1, "router": 3}
        return sorted(pending, key=lambda t: (order.get(t["name"], 2), t["progress"] == "ready")), [
            *returned,
            *skipped,
        ]

    def _plan_steps(self, targets: list[Json]) -> list[tuple[Json, RolloutPlanJson]]:
        """All targets are checked before the first one restarts."""
        steps: list[tuple[Json, RolloutPlanJson]] = []
        for target in targets:
            if not any(target["name"] in plan["joined"] for _, plan in steps):
                plan = self._request_step(target, dry_run=True)
                steps = [(earlier, its) for earlier, its in steps if earlier["name"] not in plan["joined"]]
                steps.append((target, plan))
        return steps

    def _request_step(self, target: Json, **options: bool) -> RolloutPlanJson:
        """Waits until the nodes and vLLM have checked the revision."""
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

    def _format_step(self, target: Json, plan: RolloutPlanJson) -> Iterator[str]:
        effects = [f"{', '.join(plan['substitutes'])} will serve meanwhile"] if plan["substitutes"] else []
        effects += [f"OUTAGE, {plan['outage']}"] if plan["outage"] else []
        effects += ["the cached blocks are lost"] if "cache" in (target["name"], *plan["joined"]) else []
        if plan["interrupted"]:
            drain_s = plan["drain_s"]
            effects.append(
                f"unfinished requests get up to {format_time_span(drain_s)}"
                if drain_s
                else "unfinished requests are cut"
            )
        effect = "; ".join(effects) or "no request is affected"
        yield f"  {_name_target(target)} (now revision {target['revision']}): {effect}"
        yield from (f"  {line}" for line in format_changes(target["changes"]))
        yield from (f"    also {name}, because {reason}" for name, reason in plan["joined"].items())
        if any(change["key"] == "router.node" for change in target["changes"]):
            yield "    its node changes, so it cannot return by itself"
        elif target["good"] is None:
            yield "    it has never been ready, so there is no revision to return to"
        elif target["good"] != target["revision"]:
            yield f"    if it fails, it returns to revision {target['good']}: no later one was ready for 10 min"

    def _roll_out(self, target: Json, *, allow_outage: bool) -> None:
        name = _name_target(target)
        started_at = time.monotonic()
        plan = self._request_step(target, allow_outage=allow_outage)
        report_saved("rollout", plan)
        for status in self._poll_status(name):
            found = [t for t in status["config"]["targets"] if _name_target(t) in (name, *plan["joined"])]
            own = next((t for t in found if _name_target(t) == name), None)
            if own is None and name == "router":
                self._print("router: removed")
                return
            if own is None or own["progress"] == "requested":
                self._print_once(f"{name}: {'draining' if plan['drain_s'] else 'restarting'}")
                continue
            if own["attempt"] < plan["attempt"]:
                raise CommandFailed(f"rollout {name}: {_explain_missing_request(own, plan, status)}")
            self._print_progress(name, plan, status)
            for part in found:
                self._raise_failure(part, status)
            if own["revision"] != self._config["revision"]:
                raise CommandFailed(f"rollout {name}: it has revision {own['revision']} instead; see yrnode events")
            if all(part["progress"] in ("ready", "stopped") for part in found):
                duration = format_time_span(time.monotonic() - started_at)
                self._print(f"{name}: {own['progress']} with revision {own['revision']} after {duration}")
                return

    def _print_progress(self, name: str, plan: RolloutPlanJson, status: Json) -> None:
        if (restarting := f"{name}: restarting") not in self._printed:
            for event in self._client.get_json(f"/events?since={plan['seq']}"):
                if event["type"] in (EventType.DRAINED, EventType.DRAIN_TIMEOUT) and event["target"] == name:
                    self._print(f"{name}: {event['message']}")
            self._print_once(restarting)
        for problem in status["problems"]:
            # The text of a problem may change every second.
            if (
                problem["advice"]["action_needed"]
                and (key := f"{problem['kind']} {problem['node']}") not in self._printed
            ):
                self._printed.add(key)
                self._print(f"  problem: {problem['text']}")

    def _raise_failure(self, target: Json, status: Json) -> None:
        name = _name_target(target)
        if returned := target["returned"]:
            failure = f"revision {returned['from']} has failed: {returned['reason']}"
            raise CommandFailed(
                f"rollout {name}: {failure}; {name} returns to revision {target['revision']} by itself"
            )
        if target["progress"] == "failing":
            cause = next(
                (
                    f": {i['cause']}"
                    for i in status["incidents"]
                    if any(a.split()[0] == target["name"] for a in i["affected"])
                ),
                "",
            )
            raise CommandFailed(
                f"rollout {name}: it has failed with revision {target['revision']}{cause}; see yrnode status"
            )


def _explain_missing_request(target: Json, plan: RolloutPlanJson, status: Json) -> str:
    for name in ("all", target["name"], *plan["joined"]):
        if status["operator_requests"].get(name, {}).get("paused") and not target["withdrawn"]:
            return f"{name} was paused; the restart follows after: yrnode resume {name}"
    reason = target["withdrawn"] or "another request has replaced it"
    return f"withdrawn, because {reason}; {target['name']} keeps revision {target['revision']}"


def _is_busy(target: Json, is_needed: bool) -> bool:
    """`is_needed`: it has to serve while another group restarts."""
    is_rolled_out = target["attempt"] and not target["pending"]
    may_serve_soon = is_needed and (not target["pending"] or target["returned"])
    return target["progress"] == "requested" or (
        target["progress"] == "starting" and bool(is_rolled_out or may_serve_soon)
    )
