"""Convert an engine's timestamps to the clock of its API server, which may run on another machine.

An engine finishes a sequence only after the server has submitted it. So each sequence limits how far the engine's
clock can be ahead, and the quickest one gives the best limit:

    submitted (server)   finished (engine)   ahead by at most   finished (server), at the earliest
    10.0                 510.2               500.2              10.0
    20.0                 580.0               500.2              79.8

This holds however late the server reads an output.
"""

from __future__ import annotations

import math

MAX_DRIFT = 0.0002
"""The relative difference in speed that the clocks of two machines may have. It loosens an old limit."""


class EngineClock:
    def __init__(self) -> None:
        self._max_lead_s = math.inf
        self._measured_at = 0.0

    def convert_finish(self, timestamp: float, submitted_at: float) -> float:
        """Return the earliest time on the server's clock at which the engine can have finished a sequence.

        `timestamp` is on the engine's clock. Each call also refines the limit for the difference between the clocks.
        """
        drift_s = MAX_DRIFT * abs(timestamp - self._measured_at)
        self._max_lead_s = min(self._max_lead_s + drift_s, timestamp - submitted_at)
        self._measured_at = timestamp
        return timestamp - self._max_lead_s
