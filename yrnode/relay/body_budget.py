"""Limit the memory for the bodies of requests, so that the requests of one model always leave room for others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.messages import RelaySettings

MODEL_SHARE = 0.75
"""Of several models, one may fill this share of the room that the others leave."""


class BodyBudget:
    """The share of `max_bytes` of one process."""

    def __init__(self, settings: RelaySettings) -> None:
        self.used_bytes = 0
        self._max_bytes = max(settings.divide(settings.max_bytes), settings.max_body)
        self._bytes_by_model: Counter[str] = Counter()

    def require_room(self, size: int) -> None:
        """Raise RelayError unless so many further bytes fit."""
        if self.used_bytes + size > self._max_bytes:
            raise RelayError(503, "too_many_bytes", "the relay has no room for the request")

    @contextmanager
    def charge_model(self, model: str, size: int) -> Iterator[None]:
        """Count a body that has been read for its model, or raise RelayError. An empty name has no limit."""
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
