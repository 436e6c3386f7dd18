"""Connect to a rank with a timeout that the relay's own delays do not use up."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp

CONNECT_TIMEOUT_S = 5.0
"""A dead machine does not refuse a connection."""
TIMEOUT_STEPS = 20
"""A connection needs several iterations of the event loop, and a slow iteration uses up only one step."""


class LagTolerantConnector(aiohttp.TCPConnector):
    """With aiohttp's own timeout, a busy relay would find all healthy ranks unavailable."""

    async def _create_connection(self, *args: Any, **options: Any) -> Any:
        connecting = asyncio.create_task(super()._create_connection(*args, **options))
        try:
            for _ in range(TIMEOUT_STEPS):
                await asyncio.wait([connecting], timeout=CONNECT_TIMEOUT_S / TIMEOUT_STEPS)
                if connecting.done():
                    return connecting.result()
            raise aiohttp.ConnectionTimeoutError
        except BaseException:
            connecting.cancel()
            connecting.add_done_callback(_close_unused)
            raise


def _close_unused(connecting: asyncio.Task[Any]) -> None:
    """The connection may have opened just as its request was cancelled."""
    if not connecting.cancelled() and connecting.exception() is None:
        connecting.result().close()
