"""Divide the start of a rank into phases, and compare it with earlier starts.

Time is added to the present phase. If an earlier phase turns out to continue, it gets the time of the later ones:
vLLM logs a compilation only when a part of it is done, and one worker may load for longer than the others.

    at     log                            phases
    30 s   begins to load the model       imports 30, weights 0
    50 s   has loaded the weights         imports 30, weights 20, warm-up 0
    58 s   has traced the model           imports 30, weights 20, compilation 8
    90 s   has compiled it                imports 30, weights 20, compilation 40, warm-up 0
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from yrnode.explain.status.operation_progress import SAVED_START_COUNT, compute_typical_time
from yrnode.model.rank_start import RankStart, StartMarker, StartOutcome, StartPhase

_ORDER = list(StartPhase)


def advance_start(start: RankStart, elapsed_s: float, markers: Iterable[StartMarker]) -> RankStart:
    """Return the start `elapsed_s` after its beginning, with the markers that have appeared since the last call."""
    phases = dict(start.phases)
    position = start.position
    elapsed_s = max(elapsed_s, start.duration_s)
    phases[position.phase] = phases.get(position.phase, 0.0) + (elapsed_s - start.duration_s)
    for marker in markers:
        if position.phase is StartPhase.FIRST_ANSWER:
            break
        position = marker
        phases[marker.phase] = sum(phases.pop(phase, 0.0) for phase in _ORDER[_ORDER.index(marker.phase) :])
    # With a log in another format, the whole start would count as imports.
    is_unknown = not start.phases or (position.phase is StartPhase.FIRST_ANSWER and StartPhase.WEIGHTS not in phases)
    return replace(start, duration_s=elapsed_s, position=position, phases={} if is_unknown else phases)


def find_slowest_phase(start: RankStart) -> StartPhase | None:
    return max(start.phases, key=lambda phase: start.phases[phase], default=None)


def select_comparable(start: RankStart, earlier: Sequence[RankStart]) -> list[RankStart]:
    """Return the last of the earlier starts that had the same command line, became ready, and have known phases."""
    same = (other for other in earlier if other.command_digest == start.command_digest)
    return [other for other in same if other.outcome is StartOutcome.READY and other.phases][-SAVED_START_COUNT:]


def compute_typical_phases(starts: Sequence[RankStart]) -> dict[StartPhase, float]:
    """Return the typical time of each phase that one of the starts had. For the other starts it counts as 0 s."""
    return {
        phase: compute_typical_time([start.phases.get(phase, 0.0) for start in starts]) or 0.0
        for phase in StartPhase
        if any(phase in start.phases for start in starts)
    }
