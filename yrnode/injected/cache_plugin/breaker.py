"""The cache's circuit breaker: an error opens it for the whole engine, and a probe in the background closes it."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from yrnode.injected.cache_plugin.shared_state import Operation, SharedState

log = logging.getLogger("vllm.yrnode")

PROBE_KEYS = [f"yrnode-probe-{number}" for number in range(256)]
"""The keys that a probe looks up. Their hashes spread over the cache workers, as those of a long prompt do."""
PROBE_PERIOD_S = 1.0
PAUSE_GROWTH = 1.5
MAX_PAUSE_S = 60.0


class Breaker:
    """Counts the results of one worker's calls. Unless it `is_enabled`, it never opens."""

    def __init__(self, state: SharedState, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._state = state
        self._lock = threading.Lock()
        self._next_pause_s: dict[Operation, float] = {}
        """The time from an opening to the first probe, by operation.

        It grows while the operation keeps failing although probes succeed.
        """

    def record_success(self, operation: Operation) -> None:
        self._state.count(operation, "succeeded")
        self._next_pause_s.pop(operation, None)

    def record_failure(self, operation: Operation, error: Exception, probe: Callable[[], None]) -> None:
        """Open the breaker until `probe` returns without an exception."""
        self._state.count(operation, "failed")
        message = f"{operation} failed: {error}"
        with self._lock:
            self._state.record_error(message)
            if self._state.own.is_open or not self._is_enabled:
                return
            if not self._state.is_open:
                self._state.own.openings += 1
            self._state.own.is_open = True
            pause_s = self._next_pause_s.get(operation, PROBE_PERIOD_S)
            self._next_pause_s[operation] = min(PAUSE_GROWTH * pause_s, MAX_PAUSE_S)
        log.warning("yrnode: circuit breaker opened, serving without the external cache: %s", message)
        threading.Thread(target=self._close_after, args=(pause_s, probe), name="yrnode-probe", daemon=True).start()

    def _close_after(self, pause_s: float, probe: Callable[[], None]) -> None:
        time.sleep(pause_s)
        while not self._run_probe(probe):
            time.sleep(PROBE_PERIOD_S)
        self._state.own.is_open = False
        log.info("yrnode: circuit breaker closed, the external cache responds again")

    def _run_probe(self, probe: Callable[[], None]) -> bool:
        try:
            probe()
        except Exception as e:
            self._state.record_error(f"probe failed: {e}")
            return False
        return True
