"""What the requests in one process of the relay share."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter, deque
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from yrnode.relay.balancer import Balancer
from yrnode.relay.client import RelayError
from yrnode.relay.messages import BlockedRequest, RelayReport, RelaySettings
from yrnode.relay.quarantine import Quarantine
from yrnode.relay.request_log import RequestLog, get_request_id
from yrnode.relay.state_updates import StateUpdates
from yrnode.relay.tls import RenewableContext

MAX_BLOCKED_REQUESTS = 16


@dataclass
class RelayContext:
    settings: RelaySettings
    quarantine: Quarantine
    http: aiohttp.ClientSession
    updates: StateUpdates = field(default_factory=StateUpdates)
    counts: Counter[str] = field(default_factory=Counter)
    blocked_requests: deque[tuple[float, BlockedRequest]] = field(
        default_factory=lambda: deque(maxlen=MAX_BLOCKED_REQUESTS)
    )
    diagnoses: set[asyncio.Task[str]] = field(default_factory=set)
    """They go on after their clients have left."""
    log: RequestLog = field(default_factory=RequestLog)
    tls: RenewableContext = field(default_factory=lambda: RenewableContext(ssl.PROTOCOL_TLS_SERVER))
    balancer: Balancer = field(init=False)

    def __post_init__(self) -> None:
        self.balancer = Balancer(self.settings)

    def record_refusal(self, request: web.Request, error: RelayError) -> None:
        """Count and log a request that is refused on arrival. The message is left out: it may quote the request."""
        code = str(getattr(error, "code", ""))
        self.counts["refused"] += 1
        self.log.write(code, f"request {get_request_id(request)} of {request.remote} refused: {error.status} {code}")

    def build_report(self) -> RelayReport:
        oldest = time.monotonic() - self.settings.refuse_for
        return {
            "counts": self.counts,
            "has_certificate": self.tls.has_certificate,
            "convictions": [found for at, found in self.blocked_requests if at > oldest],
        }
