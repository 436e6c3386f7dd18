"""Follow the logs of the ranks while they start, and save the phases of their last starts.

A line counts from when it is read, because vLLM's own timestamps have whole seconds and no time zone.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.explain.status.start_phases import advance_start
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rank_start import RankStart, StartMarker, StartOutcome, StartPhase
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.runner.start_times import compute_command_digest
from yrnode.node.state import NodeState
from yrnode.process.instance_output import OutputReader
from yrnode.programs.vllm.logs.start_log import find_start_markers
from yrnode.store.saved_file import SavedFile

RANK_STARTS_FILE = "rank-starts.json"
MAX_STARTS_PER_RANK = 20
READ_PERIOD_S = 0.2

StartsByRank = dict[str, tuple[RankStart, ...]]


@dataclass
class FollowedStart:
    """Times are monotonic seconds. `ending`: the outcome and its time; the log is then read once more."""

    rank: str
    start: RankStart
    output: OutputReader
    began_at: float
    is_listening: bool = False
    ending: tuple[StartOutcome, float] | None = None


class StartTracker:
    """Fills `StartTimes.ranks`. It does nothing while no rank starts."""

    def __init__(self, node_state: NodeState, state_dir: Path) -> None:
        self._node_state = node_state
        self._file = SavedFile(state_dir / RANK_STARTS_FILE, StartsByRank, "the phases of a start")
        self._created_at = time.monotonic()
        self._followed: dict[str, FollowedStart] = {}
        """The starts that are being followed, by instance."""
        self._has_work = asyncio.Event()
        self._task = background.start_task("start phases", self._follow_starts)

    def observe_ranks(self, snapshot: Snapshot) -> None:
        """Record which starts have begun or ended. Each reconcile calls this, so that their times are exact."""
        for view in snapshot.components.values():
            is_launched = view.state is ComponentState.STARTING and view.pid is not None
            if is_launched and view.spec.kind == "rank" and view.instance not in self._followed:
                self._followed[view.instance] = self._begin_start(view, snapshot)
                self._has_work.set()
        for instance, followed in self._followed.items():
            rank = snapshot.components.get(followed.rank)
            if rank is None or rank.instance != instance:
                followed.ending = followed.ending or (StartOutcome.ABORTED, snapshot.now)
                continue
            health = rank.checks.get("health")
            followed.is_listening = rank.ready_at is not None or (health is not None and health.passed)
            if rank.state is not ComponentState.STARTING and followed.ending is None:
                followed.ending = StartOutcome.ABORTED if rank.ready_at is None else StartOutcome.READY, rank.since

    def _begin_start(self, rank: ComponentView, snapshot: Snapshot) -> FollowedStart:
        group = snapshot.groups.get(rank.restart_unit)
        incident = group.record.incident.name if group and group.record.incident else ""
        began_at = max(0.0, time.time() - (snapshot.now - rank.since))
        start = RankStart(rank.instance, rank.generation, began_at, compute_command_digest(rank.spec), incident)
        if rank.since < self._created_at:
            # It was adopted, so the times of its earlier lines are not known.
            start = replace(start, phases={})
        return FollowedStart(rank.name, start, OutputReader(rank.spec.log_file, rank.instance), rank.since)

    async def _follow_starts(self) -> None:
        # A damaged file counts as empty: its content is only shown.
        saved = await asyncio.to_thread(self._file.load)
        self._publish_starts(saved or {})
        while await self._has_work.wait():
            ended = [await self._update_start(followed) for followed in list(self._followed.values())]
            if any(ended):
                self._save_starts()
            if self._followed:
                await asyncio.sleep(READ_PERIOD_S)
            else:
                self._has_work.clear()

    async def _update_start(self, followed: FollowedStart) -> bool:
        """Return whether the start has ended."""
        # Taken before the log is read, so that no line before them is missed.
        outcome, at = followed.ending or (StartOutcome.STARTING, time.monotonic())
        listening = [StartMarker(StartPhase.FIRST_ANSWER)] if followed.is_listening else []
        markers = await asyncio.to_thread(lambda: list(find_start_markers(followed.output.read_new_lines())))
        start = advance_start(followed.start, at - followed.began_at, markers + listening)
        followed.start = start = replace(start, outcome=outcome)
        ranks = self._node_state.start_times.ranks
        earlier = (other for other in ranks.get(followed.rank, ()) if other.instance != start.instance)
        self._publish_starts({**ranks, followed.rank: (*earlier, start)[-MAX_STARTS_PER_RANK:]})
        if outcome is StartOutcome.STARTING:
            return False
        del self._followed[start.instance]
        return True

    def _publish_starts(self, ranks: StartsByRank) -> None:
        self._node_state.start_times = replace(self._node_state.start_times, ranks=ranks)

    def _save_starts(self) -> None:
        ended = {
            rank: tuple(start for start in starts if start.outcome is not StartOutcome.STARTING)
            for rank, starts in self._node_state.start_times.ranks.items()
            if rank in self._node_state.components
        }
        self._file.save(ended)

    async def close(self) -> None:
        await background.cancel_tasks(self._task)
