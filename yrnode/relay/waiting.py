"""Count a request while it waits for a rank, and limit its wait."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable

from yrnode.relay.context import RelayContext
from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.saturation import OVERLOAD_AFTER_S, OVERLOAD_LASTS_S
from yrnode.util.loop_monitor import get_running_time

SUBSTITUTE_WAIT_S = 60.0
"""The longest time that a request waits for this node's router while that of another node serves."""


class RequestWait:
    """The wait of one request, from a failure until its next progress.

    It keeps its place during further attempts, or new requests would take it and exceed `max_waiting`.
    """

    def __init__(self, context: RelayContext, model: str) -> None:
        self._context = context
        self._model_waits = context.waiting[model]
        self._waited_s = 0.0
        self._is_admitted = False

    @property
    def left_s(self) -> float:
        return self._context.settings.max_wait - self._waited_s

    def check_admission(self) -> None:
        """Admit the request to wait, or raise RelayError if its client should retry, perhaps at another relay."""
        context = self._context
        others = len(self._model_waits) - (self in self._model_waits)
        if not self._is_admitted and others >= context.settings.divide(context.settings.max_waiting):
            raise RelayError(503, "too_many_waiting", "too many requests wait for a rank")
        if min(self._waited_s, context.updates.measure_bypassed_s()) > SUBSTITUTE_WAIT_S:
            raise RelayError(503, "wait_exceeded", "this router does not work, but another one does")
        self._is_admitted = True

    async def wait_for(self, step: Awaitable[object]) -> None:
        """Wait for the step, and raise RelayError when all steps together have taken `max_wait`."""
        self._model_waits.add(self)
        began_at = get_running_time()
        try:
            await asyncio.wait_for(step, self.left_s)
        except asyncio.TimeoutError:
            max_wait = self._context.settings.max_wait
            raise RelayError(503, "wait_exceeded", f"no rank accepted the request in {max_wait:g} s") from None
        finally:
            self._waited_s += get_running_time() - began_at

    def record_busy_rank(self, retry_after_s: float) -> None:
        """Report an overload to the daemon if the wait has become long."""
        if self._waited_s + retry_after_s >= OVERLOAD_AFTER_S:
            self._context.overloaded_until = time.monotonic() + OVERLOAD_LASTS_S + 2 * retry_after_s

    def end(self) -> None:
        self._model_waits.discard(self)
        self._waited_s = 0.0
