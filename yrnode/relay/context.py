"""What the requests in one process of the relay share."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from dataclasses import dataclass, field

import aiohttp

from yrnode.relay.messages import Conviction, RelayReport, RelaySettings
from yrnode.relay.news import News
from yrnode.relay.quarantine import Quarantine

MAX_CONVICTIONS = 16


@dataclass
class RelayContext:
    settings: RelaySettings
    quarantine: Quarantine
    http: aiohttp.ClientSession
    news: News = field(default_factory=News)
    counts: Counter[str] = field(default_factory=Counter)
    convictions: deque[tuple[float, Conviction]] = field(default_factory=lambda: deque(maxlen=MAX_CONVICTIONS))
    verdicts: set[asyncio.Task[str]] = field(default_factory=set)
    """They go on after their clients have left."""

    def build_report(self) -> RelayReport:
        oldest = time.monotonic() - self.settings.refuse_for
        return {"counts": self.counts, "convictions": [found for at, found in self.convictions if at > oldest]}
