"""Measure the silence of a stream, and query its rank for events that it has produced but that have not arrived.

Silence alone proves nothing: the request may be queued, its prompt may be long, or a parser may hold tokens back.
"""

from __future__ import annotations

import asyncio
import json
import math
from http import HTTPStatus

import aiohttp

from yrnode.injected.middleware.sent_streams import CONTENT_TYPE, PATH, StreamProgress
from yrnode.relay.client import RelayClient

CHECK_PERIOD_S = 5.0
QUESTIONS = 10
"""How often the relay queries a rank about a silent stream within the rank's stall limit."""
_TIMEOUT = aiohttp.ClientTimeout(total=CHECK_PERIOD_S)


class SilenceWatch:
    """Measures for how long one attempt has had no event. Its times are seconds since that silence began.

    Without a `stream_id`, the rank is not queried.
    """

    def __init__(self, client: RelayClient, rank_url: str, stream_id: str, period_s: float) -> None:
        self.lasted_s = 0.0
        self._period_s = period_s
        self._client = client
        self._url = f"{rank_url}{PATH}{stream_id}?probe=yrnode"
        self._may_ask = bool(stream_id)
        self._writes = client.writes
        self._ask_at_s = 0.0
        self._lost_at_s = math.inf
        self._question: asyncio.Task[None] | None = None

    @property
    def has_lost_events(self) -> bool:
        """Whether the silence has outlasted the stall limit, although the rank has produced events."""
        return self.lasted_s >= self._lost_at_s

    def check(self) -> None:
        """Add one period to the silence, or end it if events have arrived. Query the rank if that is due."""
        client = self._client
        transport = client.request.transport
        waits_for_client = transport is not None and transport.get_write_buffer_size() > 0
        if client.writes > self._writes or waits_for_client:
            self._end_silence()
            return
        self.lasted_s += self._period_s
        is_asking = self._question is not None and not self._question.done()
        if self._may_ask and client.can_continue and self.lasted_s >= self._ask_at_s and not is_asking:
            self._question = asyncio.create_task(self._ask())

    def close(self) -> None:
        if self._question:
            self._question.cancel()

    def _end_silence(self) -> None:
        self.close()
        self.lasted_s = 0.0
        self._writes = self._client.writes
        self._ask_at_s = 0.0
        self._lost_at_s = math.inf

    async def _ask(self) -> None:
        try:
            progress = await self._fetch_progress()
        except (aiohttp.ClientError, asyncio.TimeoutError, ValueError):
            # The daemon's checks decide about a rank that does not respond.
            return
        if progress is None:
            self._may_ask = False
        elif progress:
            self._record_progress(progress)

    def _record_progress(self, progress: StreamProgress) -> None:
        limit_s = progress["stall_limit_s"]
        received_marks = len(json.loads(b"[%s]" % self._client.steps[1:]))
        if limit_s is None:
            self._may_ask = False
        elif progress["has_ended"] or progress["marks"] > received_marks:
            # Events that are only on their way get a further period.
            self._lost_at_s = max(limit_s, self.lasted_s + self._period_s)
            self._ask_at_s = math.inf
        else:
            self._ask_at_s = self.lasted_s + limit_s / QUESTIONS

    async def _fetch_progress(self) -> StreamProgress | None:
        """Fetch the stream's progress from its rank, or return None for a rank without our middleware.

        This opens its own connection, because pooled ones may be dead.
        """
        async with aiohttp.ClientSession(timeout=_TIMEOUT) as http, http.get(self._url, ssl=False) as response:
            if response.status != HTTPStatus.OK or response.content_type != CONTENT_TYPE:
                return None
            progress: StreamProgress = json.loads(await response.read())
            return progress
