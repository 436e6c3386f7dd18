"""Limit the memory for the bodies of requests, so that the requests of one model always leave room for others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.messages import RelaySettings

MODEL_SHARE = 0.75
"""The share of the memory left by other models that the requests of one model may fill."""


class BodyBudget:
    """Accounts for the request bodies in one process, which has its share of `max_bytes`."""

    def __init__(self, settings: RelaySettings) -> None:
        self.used_bytes = 0
        self._max_bytes = max(settings.divide(settings.max_bytes), settings.max_body)
        self._bytes_by_model: Counter[str] = Counter()

    def require_room(self, size: int) -> None:
        """Raise RelayError unless `size` further bytes fit into the budget."""
        if self.used_bytes + size > self._max_bytes:
            raise RelayError(503, "too_many_bytes", "the relay has no room for the request")

    @contextmanager
    def charge_model(self, model: str, size: int) -> Iterator[None]:
        """Count a body against its model's share during the block, or raise RelayError if that is full.

        An empty model name has no limit.
        """
        own = self._bytes_by_model[model]
        room = self._max_bytes - (self._bytes_by_model.total() - own)
        # A single body may be as large as `max_body`.
        if model and own and own + size > MODEL_SHARE * room:
            raise RelayError(503, "too_many_bytes", f"the relay has no room for another request for {model}")
        self._bytes_by_model[model] += size
        try:
            yield
        finally:
            self._bytes_by_model[model] -= size
