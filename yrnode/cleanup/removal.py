"""Remove one leftover. Everything is checked again: it may be in use since it was listed."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from yrnode.cleanup import directory_users, inventory, orphans, shared_memory, stale_files
from yrnode.cleanup.inventory import InventoryScope
from yrnode.cleanup.leftover import Leftover
from yrnode.process import termination
from yrnode.process.ownership import list_instance_processes
from yrnode.process.paths import rename_aside
from yrnode.process.process_table import ProcessInfo
from yrnode.programs.etcd import etcd_data_dir

GRACE_S = 20.0


def remove_leftover(leftover: Leftover, scope: InventoryScope) -> str:
    """Empty if it was removed, otherwise why not."""
    paths = [Path(path) for path in leftover.paths]
    try:
        match leftover.kind:
            case inventory.PROCESSES:
                return _end_processes(leftover.mark, scope)
            case inventory.MEMORY:
                segments = leftover.segments
                started_ticks = leftover.started_ticks
                shared_memory.remove_instance_memory(scope.owner.run_dir, segments, started_ticks)
                mapped = [path for path in leftover.paths if os.path.lexists(path)]
                return f"still mapped: {', '.join(mapped)}" if mapped else ""
            case inventory.ETCD_DATA:
                user = etcd_data_dir.find_lock_holder(paths[0])
                if not user:
                    rename_aside(paths[0], "moved")
                return user
            case _:
                user = directory_users.find_directory_user(*paths)
                if not user:
                    stale_files.remove_stale_files(paths)
                return user
    except OSError as e:
        return f"{e.filename}: {e.strerror}"


def _end_processes(mark: str, scope: InventoryScope) -> str:
    record = next((r for r in inventory.load_records(scope.owner).values() if r.mark == mark), None)
    if record is not None and record.component in scope.names:
        return "it is the present instance now"

    def find() -> list[ProcessInfo]:
        own = orphans.find_own_processes
        return list_instance_processes(record) if record is not None else own(mark, scope.owner.state_dir)

    remaining = asyncio.run(termination.end_processes(find(), find, GRACE_S))
    return f"cannot be ended: {', '.join(map(str, remaining))}" if remaining else ""
