"""All leftovers of a node: those of any component, and those that the programs describe."""

from __future__ import annotations

from yrnode.process.cleanup import inventory
from yrnode.process.cleanup.leftover import Leftover
from yrnode.programs.registry import PROGRAMS


def list_leftovers(scope: inventory.InventoryScope) -> list[Leftover]:
    found = inventory.find_leftovers(scope)
    return found + [leftover for program in PROGRAMS.values() for leftover in program.find_leftovers(scope)]
