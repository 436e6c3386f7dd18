"""What one process of the relay knows from the daemon."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from yrnode.relay.messages import Board, Departure

BOARD_LIFE_S = 10.0
KEPT_S = 300.0
SILENT_CAUSES = ("hung", "lost")
"""The connections of such a group stay open."""


class News:
    def __init__(self) -> None:
        self.on_silence: set[Callable[[Departure], None]] = set()
        self._board: Board | None = None
        self._received_at = -math.inf
        self._needed_at = time.monotonic()
        self._departures: dict[str, tuple[float, Departure]] = {}
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def board(self) -> Board | None:
        """None without a daemon."""
        return self._board if time.monotonic() - self._received_at < BOARD_LIFE_S else None

    @property
    def has_no_group(self) -> bool:
        return self.board is not None and not self.board["groups"]

    def measure_bypassed_s(self) -> float:
        """For how long another router has served, and this one has not."""
        return self._received_at - self._needed_at

    def update(self, board: Board) -> None:
        previous, self._board = self._board, board
        now = self._received_at = time.monotonic()
        if board["groups"] or not board["has_substitute"]:
            self._needed_at = now
        if previous is None or board == previous:
            return
        present = board["departures"]
        known = self._departures.items()
        self._departures = {key: (at, present.get(key, old)) for key, (at, old) in known if now - at < KEPT_S}
        for key in present.keys() - previous["departures"].keys():
            self._departures[key] = now, present[key]
            # The other ranks of a failed group may hang until their stop.
            is_silent = present[key]["cause"] in SILENT_CAUSES or (present[key]["incident"] and board["groups"])
            for notify in self.on_silence if is_silent else ():
                notify(present[key])
        self._changed.set_result(None)
        self._changed = asyncio.get_running_loop().create_future()

    def list_departures(self, since: float, group: str) -> list[Departure]:
        """Those that may have hit a request. `group`: empty if it is not known."""
        later = (departure for at, departure in self._departures.values() if at > since)
        return [departure for departure in later if not group or departure["group"] in ("", group)]

    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not condition() and (left_s := deadline - time.monotonic()) > 0:
            await asyncio.wait([self._changed], timeout=left_s)
