"""Build the JSON about the starts of this node's ranks: `GET /starts`, and a part of `GET /incidents`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from yrnode.api.timestamps import format_timestamp
from yrnode.explain.status import start_phases
from yrnode.explain.status.operation_progress import compute_typical_time
from yrnode.model.incident import IncidentSummary
from yrnode.model.rank_start import RankStart, StartPhase
from yrnode.model.snapshot import Snapshot

if TYPE_CHECKING:
    from yrnode.interface.starts import RankStartsJson, StartJson, TypicalStartJson


def build_rank_starts(snapshot: Snapshot) -> dict[str, RankStartsJson]:
    """Return for each rank its starts, newest first, and the typical times of those before the newest."""
    return {
        name: {
            "group": rank.spec.group,
            "starts": [_build_start(name, start) for start in reversed(starts)],
            "typical": _build_typical(start_phases.select_comparable(starts[-1], starts[:-1])),
        }
        for name, rank in snapshot.components.items()
        if (starts := snapshot.start_times.ranks.get(name))
    }


def list_incident_starts(summary: IncidentSummary, snapshot: Snapshot) -> list[StartJson]:
    """Return the starts during an incident.

    That which ended last is first, because the incident has waited for it.
    """
    names = (summary.incident.name, *summary.merged)
    ranks = snapshot.start_times.ranks
    found = [(rank, start) for rank, starts in ranks.items() for start in starts if start.incident in names]
    found.sort(key=lambda item: item[1].began_at + item[1].duration_s, reverse=True)
    return [_build_start(rank, start) for rank, start in found]


def _build_start(rank: str, start: RankStart) -> StartJson:
    return {
        "rank": rank,
        "generation": start.generation,
        "incident": start.incident or None,
        "began_at": format_timestamp(start.began_at),
        "outcome": start.outcome.value,
        "position": {"phase": start.position.phase.value, "percent": start.position.percent},
        "duration_s": round(start.duration_s, 2),
        "phases": _build_phases(start.phases),
        "slowest_phase": start_phases.find_slowest_phase(start),
    }


def _build_typical(starts: Sequence[RankStart]) -> TypicalStartJson | None:
    duration_s = compute_typical_time([start.duration_s for start in starts])
    if duration_s is None:
        return None
    phases = _build_phases(start_phases.compute_typical_phases(starts))
    return {"count": len(starts), "duration_s": round(duration_s, 2), "phases": phases}


def _build_phases(phases: Mapping[StartPhase, float]) -> dict[str, float]:
    return {phase.value: round(phases[phase], 2) for phase in StartPhase if phase in phases}
