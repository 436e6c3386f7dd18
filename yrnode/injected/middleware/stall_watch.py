"""Poll the scheduler for the relay's requests, report those without progress, and end them at their stall limit."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from yrnode.injected.middleware import switch
from yrnode.injected.middleware.engine import RankEngine, SequencePhase, SequenceState
from yrnode.injected.middleware.exchange import Exchange
from yrnode.injected.middleware.handoffs import Interruption
from yrnode.injected.middleware.stalls import LIMITS_FILE, REPORT_PREFIX, Obstacle, StalledRequest

PERIOD_S = 1.0
MAX_ROUND_S = 5.0
"""The most that one poll adds to a stall's duration, because no request advances in a long step or a freeze."""


@dataclass(frozen=True)
class _Stall:
    obstacle: Obstacle
    state: SequenceState | None
    lasted_s: float = 0.0


def find_obstacle(state: SequenceState | None, receiving: Obstacle) -> Obstacle | None:
    """Return what blocks an unfinished sequence if its state stays the same, or None if it is merely queued."""
    if state is None or state.phase is SequencePhase.ENDED:
        return Obstacle.FORGOTTEN
    if state.phase is SequencePhase.RUNNING:
        return Obstacle.SKIPPED
    if state.phase is SequencePhase.RECEIVING:
        return receiving
    return Obstacle.GRAMMAR if state.awaits_grammar else None


def read_limits() -> dict[str, float]:
    try:
        return dict(json.loads(Path(switch.read_settings()["run_dir"], LIMITS_FILE).read_bytes()))
    except (OSError, ValueError):
        return {}


class StallWatch:
    """Watches all relayed requests of one API server, with one query of the scheduler in each period."""

    def __init__(self, engine: RankEngine) -> None:
        self._engine = engine
        self._names: dict[Exchange, str] = {}
        self._stalls: dict[str, _Stall] = {}
        self._task: asyncio.Task[None] | None = None
        self._run_dir = Path(switch.read_settings()["run_dir"])

    @contextlib.contextmanager
    def include(self, exchange: Exchange, name: str) -> Iterator[None]:
        """Watch a request while it runs.

        `name` is the value of `NAME_HEADER`. A request without one is not watched, because no relay would repeat it.
        """
        if name:
            self._names[exchange] = name
            if self._task is None or self._task.done():
                self._task = asyncio.create_task(self._run())
        try:
            yield
        finally:
            self._names.pop(exchange, None)

    async def _run(self) -> None:
        while self._names:
            began_at = time.monotonic()
            await asyncio.sleep(PERIOD_S)
            self._stalls = await self._find_stalls(began_at)
            limits = read_limits() if any(stall.lasted_s for stall in self._stalls.values()) else {}
            found = [self._apply_limits(exchange, limits) for exchange in self._names]
            self._write_report([request for request in found if request])

    async def _find_stalls(self, began_at: float) -> dict[str, _Stall]:
        # The scheduler also forgets a finished sequence whose client is still reading.
        owners = {key: each for each in self._names for key in self._engine.list_unfinished(each.request_ids)}
        states = await self._engine.describe(list(owners)) if owners else None
        if states is None:
            return {}
        round_s = min(time.monotonic() - began_at, MAX_ROUND_S)
        stalls = {}
        for request_id, exchange in owners.items():
            state = states.get(request_id)
            if obstacle := find_obstacle(state, exchange.receiving_obstacle):
                last = self._stalls.get(request_id)
                lasted_s = last.lasted_s + round_s if last and (last.obstacle, last.state) == (obstacle, state) else 0
                stalls[request_id] = _Stall(obstacle, state, lasted_s)
        return stalls

    def _apply_limits(self, exchange: Exchange, limits: dict[str, float]) -> StalledRequest | None:
        """End the request if one of its sequences is stuck. Return its entry for the report."""
        stalls = [self._stalls[key] for key in exchange.request_ids if key in self._stalls]
        if any(stall.lasted_s >= limits.get(stall.obstacle.name, math.inf) for stall in stalls):
            exchange.interrupt(Interruption.STUCK)
        stall_limit_s = min(limits.values(), default=math.inf)
        exchange.is_overdue = any(stall.lasted_s >= stall_limit_s for stall in stalls)
        longest = max(stalls, key=lambda stall: stall.lasted_s, default=None)
        if longest is None or not longest.lasted_s:
            return None
        fingerprint, _, request_id = self._names[exchange].partition(" ")
        return StalledRequest(fingerprint, request_id, longest.obstacle, longest.lasted_s)

    def _write_report(self, requests: list[StalledRequest]) -> None:
        path = self._run_dir / f"{REPORT_PREFIX}{os.getpid()}"
        with contextlib.suppress(OSError):
            if requests:
                draft = path.with_name(f"new-{path.name}")
                draft.write_text(json.dumps([time.monotonic(), requests], default=lambda obstacle: obstacle.name))
                draft.replace(path)
            else:
                path.unlink()
