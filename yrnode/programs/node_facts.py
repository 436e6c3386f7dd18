"""Collect what must be the same on all nodes and is not in the cluster file, such as the page size.

Each node publishes its facts with its registration, so that every node can report the differences.
"""

from __future__ import annotations

import os

from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.registry import PROGRAMS


def collect_node_facts(context: PreflightContext) -> dict[str, str]:
    """Return the known facts, by the name that is shown to people. This may run programs."""
    facts = {"page size": str(os.sysconf("SC_PAGE_SIZE"))}
    for program in PROGRAMS.values():
        facts |= program.collect_facts(context)
    return facts
