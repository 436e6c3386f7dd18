"""The traffic check of `yrnode rollout`: its options, the groups that it watches, and what it prints."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from yrnode.cli.argument_types import add_time_option
from yrnode.cli.changes import print_progress
from yrnode.cli.client import DaemonClient
from yrnode.deploy.traffic_polling import EVIDENCE_PATH, describe_missing_relay, format_result, watch_traffic
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.traffic_check import TrafficCheck, TrafficCheckOptions
from yrnode.policy.revisions.traffic_check import TrafficResult, WatchedGroup, choose_groups

if TYPE_CHECKING:
    from yrnode.interface.revisions import ConfigJson, TargetJson
    from yrnode.interface.traffic_check import TrafficResultJson


def add_traffic_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--traffic-check",
        choices=[check.value for check in TrafficCheck],
        default=TrafficCheck.ERRORS.value,
        help="what rolls an updated replica back: requests that only it fails (errors, the default), "
        "also clearly slower, shorter or empty responses (all), or nothing in its traffic (off)",
    )
    add_time_option(parser, "--traffic-timeout", "1m", "how long to wait for enough requests after each replica")


def read_traffic_options(args: argparse.Namespace) -> TrafficCheckOptions:
    return TrafficCheckOptions(TrafficCheck(args.traffic_check), args.traffic_timeout)


def _list_groups_on_trial(config: ConfigJson) -> list[str]:
    """Return the groups that serve with the current revision, and can still roll back."""
    return [
        target["name"]
        for target in config["targets"]
        if target["tier"] == "engine" and target["progress"] == "ready"
        if target["revision"] == config["revision"] and target["good"] not in (None, target["revision"])
    ]


def list_updated_replicas(groups: Collection[str], config: ConfigJson) -> list[str]:
    """Return the replicas of these groups that have lately got the current revision."""
    replicas = {name for names in config["replica_sets"] if not set(names).isdisjoint(groups) for name in names}
    return [name for name in _list_groups_on_trial(config) if name in replicas]


def choose_watched_groups(
    updated: Collection[str], before: ConfigJson, now: ConfigJson, restart_s: float = 0.0
) -> list[WatchedGroup]:
    """Choose the groups whose requests are watched after a step has `updated` some.

    `before` is the daemon's configuration status at the command's start, and `now` the present one.
    """
    planned = {target["name"]: target for target in before["targets"]}
    serving = {target["name"] for target in now["targets"] if target["progress"] == "ready"}
    on_trial = _list_groups_on_trial(now)
    # With slow starts, the revision of an earlier step already counts as good, and cannot roll back.
    changed = [t["name"] for t in now["targets"] if not t["pending"] and planned.get(t["name"], t)["pending"]]
    groups = choose_groups(
        [name for name in on_trial if name in updated],
        [name for name in dict.fromkeys(on_trial + changed) if name not in updated],
        ([name for name in names if name in serving] for names in now["replica_sets"]),
        restart_s,
        partial(_lacks_change, planned),
    )
    return [group for group in groups if group.name in on_trial]


def _lacks_change(planned: Mapping[str, TargetJson], other: str, group: str) -> bool:
    """Return whether this command has given `group` a change that it has not given the replica `other`.

    The result is False for a replica that an earlier command has updated, because its changes are not known.
    """
    known = _list_changes(planned[other]) if other in planned else []
    return bool(known) and any(change not in known for change in _list_changes(planned[group]))


def _list_changes(target: TargetJson) -> list[tuple[str, object]]:
    prefix = f"groups.{target['name']}."
    return [(change["key"].removeprefix(prefix), change["new_value"]) for change in target["changes"]]


class RolloutTraffic:
    """The traffic checks of one command. `read_config` raises CommandFailed if one of the given groups has failed."""

    def __init__(
        self, args: argparse.Namespace, client: DaemonClient, read_config: Callable[[Collection[str]], ConfigJson]
    ) -> None:
        self._args = args
        self._client = client
        self._read_config = read_config
        self.results: list[TrafficResultJson] = []

    def check_groups(self, updated: Collection[str], before: ConfigJson, restart_s: float) -> list[TrafficResult]:
        """Watch the groups, and print the results unless one has failed."""
        options = read_traffic_options(self._args)
        if options.check is TrafficCheck.OFF or not updated:
            return []
        config = self._read_config(updated)
        groups = choose_watched_groups(updated, before, config, restart_s)
        results = watch_traffic(groups, options, partial(self._read_evidence, updated), self._print) if groups else []
        for result in () if any(result.failure for result in results) else results:
            name = result.group.name
            self._print(*format_result(result, format_rollback_command(name, config)))
            warnings = list(result.warnings)
            self.results.append(
                {"group": name, "requests": result.requests, "summary": result.summary, "warnings": warnings}
            )
        return results

    def _read_evidence(self, updated: Collection[str], query: dict[str, Any]) -> Sequence[object]:
        self._read_config(updated)
        try:
            relays: list[object] = self._client.post(EVIDENCE_PATH, query)
        except (CommandFailed, UsageError) as e:
            return [describe_missing_relay("", str(e), is_transient=isinstance(e, CommandFailed))]
        return relays

    def _print(self, *lines: str) -> None:
        print_progress(self._args, *lines)


def format_rollback_command(group: str, config: ConfigJson) -> str:
    good = next(target["good"] for target in config["targets"] if target["name"] == group)
    return f"yrnode apply --revision {good} --rollout"
