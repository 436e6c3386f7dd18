"""Find processes of earlier instances by the marks in their environment (see `process.instance_token`)."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from yrnode.process import instance_token, ownership
from yrnode.process.ownership import MarkedProcesses
from yrnode.process.process_table import ProcessInfo


def build_mark_prefix(owner: str, component: str) -> str:
    """Return the beginning of the marks of all instances of a component. `owner` is "<cluster>/<node>"."""
    return f"{owner}/{component}/"


def get_marked_component(mark: str) -> str:
    """Return the component in a mark, "<cluster>/<node>/<component>/<instance>"."""
    return mark.split("/", 2)[-1].rpartition("/")[0]


def find_marked_processes(prefix: str, state_dir: Path, log: Path | None = None) -> dict[str, MarkedProcesses]:
    """Return the running processes with a mark that begins with `prefix`, by mark.

    `log`: the component's, if it is one.
    """
    found = instance_token.scan_marked_processes(prefix, state_dir)
    directories = {mark: state_dir / get_marked_component(mark).replace("/", "-") for mark in found}
    return {mark: ownership.classify_processes(found[mark], (), directories[mark], log) for mark in found}


def find_own_processes(prefix: str, state_dir: Path, log: Path | None = None) -> list[ProcessInfo]:
    """Return the processes with such a mark that belong to the marked instances."""
    return [p for marked in find_marked_processes(prefix, state_dir, log).values() for p in marked.own]


def find_uncertain_processes(prefix: str, state_dir: Path, log: Path | None = None) -> list[ProcessInfo]:
    """Return the processes with such a mark that may belong to the marked instances.

    They must not get a signal, and their component must not start.
    """
    return [p for marked in find_marked_processes(prefix, state_dir, log).values() for p in marked.uncertain]


def find_unlisted_processes(
    owner: str, state_dir: Path, components: Collection[str], listed_ticks: int
) -> list[ProcessInfo]:
    """Return the processes of this node's components that are not among `components`, as listed at `listed_ticks`.

    A rollout may have added and started another component since then.
    """
    found = find_marked_processes(f"{owner}/", state_dir)
    unlisted = (marked.own for mark, marked in found.items() if get_marked_component(mark) not in components)
    return [p for own in unlisted if any(p.start_ticks <= listed_ticks for p in own) for p in own]
