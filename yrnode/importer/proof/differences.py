"""Pair the processes of the scripts with those of the cluster file, and list what differs in each pair."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from yrnode.importer.model.partial_values import OWN_ADDRESS, VARIABLE, mark_unknown
from yrnode.importer.proof.compared_process import COMMAND, SERVER_LISTS, UNSET, ComparedProcess, describe_process

NODE = "the node"
_IDENTIFYING = ("--data-parallel-rank", "--data-parallel-start-rank", "--node-rank", "--port")
_MAX_CANDIDATES = 32
"""The most processes that are tried as a partner, which keeps the time linear.

Both sides have about the same order, so the partner is among the first ones.
"""


@dataclass(frozen=True)
class SettingDifference:
    name: str
    old: str | None
    """The value in the script; None if it has none."""
    new: str | None
    """The value from the cluster file."""
    script: ComparedProcess
    rendered: ComparedProcess

    @property
    def address(self) -> str:
        """The address of the node in the cluster file."""
        return self.rendered.started.address


def list_differences(script: ComparedProcess, rendered: ComparedProcess) -> Iterator[SettingDifference]:
    address = rendered.started.address
    if script.config:
        rendered = describe_process(rendered.started, script.config)
    if (addresses := script.list_addresses()) and address not in addresses:
        yield SettingDifference(NODE, addresses[0], address, script, rendered)
    for name in script.settings | rendered.settings:
        old = _resolve_value(name, script.settings.get(name), address)
        new = _resolve_value(name, rendered.settings.get(name), address)
        if old is None:
            is_equal = new == mark_unknown(VARIABLE, name)
        elif old == UNSET:
            is_equal = new is None
        else:
            is_equal = new in (old, _join_directory(script, old))
        if not is_equal:
            yield SettingDifference(name, old, new, script, rendered)


def _resolve_value(name: str, value: str | None, address: str) -> str | None:
    if value is None:
        return None
    value = value.replace(OWN_ADDRESS, address)
    if name in SERVER_LISTS:
        # Their order has no effect. Ports come first, because a host may be unknown.
        return " ".join(sorted(value.split(), key=lambda server: server.split(":")[::-1]))
    return value


def _join_directory(script: ComparedProcess, value: str) -> str:
    """Return the absolute form of a relative path after `cd`."""
    directory = script.started.directory
    return os.path.normpath(os.path.join(directory, value)) if directory and not os.path.isabs(value) else value


def pair_processes(
    scripts: Sequence[ComparedProcess],
    rendered: Sequence[ComparedProcess],
    count_differences: Callable[[ComparedProcess, ComparedProcess], int],
) -> dict[ComparedProcess, ComparedProcess]:
    """Return the partner of each process of the scripts that has one. The most certain pairs are formed first."""
    partners: dict[ComparedProcess, ComparedProcess] = {}
    for by_node, names in ((True, _IDENTIFYING), (False, _IDENTIFYING), (True, ()), (False, ())):
        taken = set(partners.values())
        free: dict[object, dict[ComparedProcess, None]] = defaultdict(dict)
        for process in rendered:
            if process not in taken:
                free[_build_key(process, process.started.address if by_node else "", names)][process] = None
        for script in scripts:
            addresses = script.list_addresses()
            # A process with an address moves to another node only if nothing else is left for it.
            if script in partners or (addresses and names and not by_node):
                continue
            tables = [free[_build_key(script, address, names)] for address in (addresses if by_node else [""])]
            if table := next(filter(None, tables), None):
                partners[script] = _choose_partner(script, list(islice(table, _MAX_CANDIDATES)), count_differences)
                del table[partners[script]]
    return partners


def _build_key(process: ComparedProcess, address: str, names: Sequence[str]) -> tuple[str | None, ...]:
    # Such as `start` or `stop`.
    subcommand = os.path.basename(process.settings.get("argument 1", "")) if process.kind == COMMAND else ""
    return process.title, subcommand, address, *map(process.settings.get, names)


def _choose_partner(
    script: ComparedProcess,
    candidates: list[ComparedProcess],
    count_differences: Callable[[ComparedProcess, ComparedProcess], int],
) -> ComparedProcess:
    if len(candidates) == 1 or not count_differences(script, candidates[0]):
        return candidates[0]
    return min(candidates, key=lambda candidate: count_differences(script, candidate))
