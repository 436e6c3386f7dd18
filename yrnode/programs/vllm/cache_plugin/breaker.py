"""The circuit breaker: an error opens it for the whole engine, and a probe in the background closes it."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable

from yrnode.programs.vllm.cache_plugin.shared_state import SharedState

log = logging.getLogger("vllm.yrnode")

PROBE_PERIOD_S = 1.0
MAX_PAUSE_S = 30.0
STABLE_S = 5.0


def choose_pause(previous_s: float, closed_for_s: float) -> float:
    """Return the time until the first probe. It grows while probes miss the fault, such as failing device copies."""
    if closed_for_s > max(STABLE_S, previous_s):
        return PROBE_PERIOD_S
    return min(2 * previous_s, MAX_PAUSE_S)


class Breaker:
    def __init__(self, state: SharedState) -> None:
        self._state = state
        self._lock = threading.Lock()
        self._pause_s = PROBE_PERIOD_S
        self._closed_at = -math.inf

    def open(self, error: str, probe: Callable[[], None]) -> None:
        """Keep the breaker open until `probe` returns without an exception."""
        with self._lock:
            self._state.record_error(error)
            if self._state.own.is_open:
                return
            if not self._state.is_open:
                self._state.own.openings += 1
            self._state.own.is_open = True
            self._pause_s = choose_pause(self._pause_s, time.monotonic() - self._closed_at)
        log.warning("yrnode: circuit breaker opened, serving without the external cache: %s", error)
        threading.Thread(target=self._close_after, args=(probe,), name="yrnode-cache-probe", daemon=True).start()

    def _close_after(self, probe: Callable[[], None]) -> None:
        time.sleep(self._pause_s)
        while not self._run_probe(probe):
            time.sleep(PROBE_PERIOD_S)
        with self._lock:
            self._closed_at = time.monotonic()
            self._state.own.is_open = False
        log.info("yrnode: circuit breaker closed, the external cache responds again")

    def _run_probe(self, probe: Callable[[], None]) -> bool:
        try:
            probe()
        except Exception as e:
            self._state.record_error(f"probe failed: {e}")
            return False
        return True
