"""Save how long components and groups take to become ready on this node, to show how long a start usually takes."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

from pydantic import Field

from yrnode.explain.status.operation_progress import SAVED_START_COUNT, compute_typical_time
from yrnode.model.facts import GroupView, StartTimes
from yrnode.model.group import GroupState
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.node.state import NodeState
from yrnode.store.saved_file import SavedFile

START_TIMES_FILE = "start-times.json"


@dataclass(frozen=True)
class SavedStarts:
    """The duration of the last starts with the same configuration. Another model, for example, takes another time.

    `config_digest` is empty if it is not known. The times then count for the present configuration.
    """

    config_digest: str
    seconds: list[Annotated[float, Field(ge=0, lt=1e7)]]


class StartTimeHistory:
    """Keeps the durations of recent starts in a file.

    `update_times` writes the file, so it should run in a thread. A damaged file counts as empty: its content is only
    used for estimates.
    """

    def __init__(self, path: Path) -> None:
        self._file = SavedFile(path, dict[str, SavedStarts], "how long starts take")
        self._created_at = time.monotonic()
        self._saved = self._file.load() or {}
        self._last_starts: dict[str, str | int] = {}

    async def publish_times(self, node_state: NodeState) -> None:
        times = await asyncio.to_thread(self.update_times, node_state.create_snapshot(time.monotonic()))
        node_state.start_times = replace(times, ranks=node_state.start_times.ranks)

    def update_times(self, snapshot: Snapshot) -> StartTimes:
        """Save the duration of completed starts. Return the typical ones, without `ranks`."""
        previous = self._saved
        components = {
            c.name: self._update(c.name, compute_command_digest(c.spec), c.instance, c.start_duration_s)
            for c in snapshot.components.values()
        }
        groups = {
            g.name: self._update(f"group {g.name}", g.config_digest, g.record.generation, self._get_duration(g))
            for g in snapshot.groups.values()
        }
        stops = {
            g.name: self._update(f"stop {g.name}", g.config_digest, g.record.generation, g.stop_duration_s)
            for g in snapshot.groups.values()
        }
        # The time of an earlier configuration is better than none.
        outdated = frozenset(name for name in groups if groups[name] is None and f"group {name}" in self._saved)
        groups |= {name: compute_typical_time(self._saved[f"group {name}"].seconds) for name in outdated}
        if self._saved != previous:
            group_keys = (f"{kind} {name}" for name in snapshot.groups for kind in ("group", "stop"))
            known = {*snapshot.components, *group_keys}
            with contextlib.suppress(OSError):
                self._file.write({key: starts for key, starts in self._saved.items() if key in known})
        return StartTimes(_select_known(components), _select_known(groups), {}, _select_known(stops), outdated)

    def _get_duration(self, group: GroupView) -> float | None:
        """Return how long the group took to become ready. That is unknown if it started before this daemon."""
        is_known = group.record.state is GroupState.RUNNING and group.record_read_at > self._created_at
        # After a recovery inside the engines, `ready_since` is the end of that recovery.
        is_known = is_known and not group.record.recovery.count
        return group.ready_since - group.record_read_at if is_known and group.ready_since is not None else None

    def _update(self, key: str, config_digest: str, start: str | int, duration_s: float | None) -> float | None:
        """Add a completed start, once. Return how long a start with this configuration usually takes."""
        saved = self._saved.get(key)
        seconds = saved.seconds if saved is not None and saved.config_digest in ("", config_digest) else []
        if start and duration_s is not None and duration_s >= 0 and self._last_starts.get(key) != start:
            self._last_starts[key] = start
            seconds = [*seconds, round(duration_s, 3)][-SAVED_START_COUNT:]
            self._saved = {**self._saved, key: SavedStarts(config_digest, seconds)}
        return compute_typical_time(seconds)


def _select_known(times: Mapping[str, float | None]) -> dict[str, float]:
    return {name: seconds for name, seconds in times.items() if seconds is not None}


def compute_command_digest(spec: ComponentSpec) -> str:
    return hashlib.sha256("\0".join(spec.argv).encode()).hexdigest()[:12]
