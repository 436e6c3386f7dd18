"""Follow the processes that a program has started, to measure their work. `ownership.py` decides about signals."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable

from yrnode.model.grouping import group_pairs
from yrnode.process import process_table
from yrnode.process.process_table import ProcessInfo


class ProcessTree:
    """A session with its descendants. No process can join them later, so each foreign one is read only once."""

    def __init__(self) -> None:
        self._foreign_pids: set[int] = set()

    def read_processes(self, session_id: int | None) -> list[ProcessInfo]:
        """Return the processes of a session and their descendants. This runs in a thread."""
        pids = {int(name) for name in os.listdir("/proc") if name.isdigit()}
        found = list(filter(None, map(process_table.read_process, pids - self._foreign_pids)))
        session = [process for process in found if process.session_id == session_id]
        tree = add_descendants(session, (process for process in found if process.session_id != session_id))
        self._foreign_pids = pids - {process.pid for process in tree}
        return tree


def add_descendants(roots: Collection[ProcessInfo], others: Iterable[ProcessInfo]) -> list[ProcessInfo]:
    """Return the roots, and those of the other processes that descend from them."""
    children = group_pairs((process.ppid, process) for process in others)
    tree: list[ProcessInfo] = []
    while roots:
        tree += roots
        roots = [child for parent in roots for child in children.pop(parent.pid, ())]
    return tree
