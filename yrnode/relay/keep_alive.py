"""Send comments on the streams that have no events, so that their clients do not time out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from yrnode.relay.client import RelayClient
from yrnode.relay.protocol.messages import CorsRules

COMMENT_PERIOD_S = 1.0


class KeepAlive:
    """Sends the keep-alive comments of all streams in a process.

    It has one timer, because a timer for each stream would cost as much as a chunk a second.
    """

    def __init__(self, get_cors_rules: Callable[[], Sequence[CorsRules]]) -> None:
        self._get_cors_rules = get_cors_rules
        self._seen_writes: dict[RelayClient, int] = {}
        self._comments: dict[RelayClient, asyncio.Task[None]] = {}
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def watch(self, client: RelayClient, hold_s: float) -> Iterator[None]:
        """Send comments during the block whenever the client's stream is idle.

        The first one waits for `hold_s`, because it sends status 200, after which an error cannot have its own
        status.
        """
        if not client.is_stream:
            yield
            return
        beginning = asyncio.get_running_loop().call_later(hold_s, self._check_stream, client)
        try:
            yield
        finally:
            beginning.cancel()
            self._seen_writes.pop(client, None)
            if comment := self._comments.pop(client, None):
                comment.cancel()

    def _check_all(self) -> None:
        self._timer = None
        for client in self._seen_writes:
            self._check_stream(client)

    def _check_stream(self, client: RelayClient) -> None:
        is_idle = client.writes == self._seen_writes.get(client, 0)
        self._seen_writes[client] = client.writes
        if is_idle and (client not in self._comments or self._comments[client].done()):
            self._comments[client] = asyncio.create_task(client.write_comment(self._get_cors_rules()))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(COMMENT_PERIOD_S, self._check_all)
