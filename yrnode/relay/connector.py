"""Connect to a rank with a timeout that the relay's own delays do not use up."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp

from yrnode.relay.unacknowledged import CHECK_PERIOD_S, abort_unacknowledged

CONNECT_TIMEOUT_S = 5.0
"""How long the relay waits for a connection. A dead machine does not refuse one, but stays silent."""
TIMEOUT_STEPS = 20
"""The number of parts of the timeout. A slow iteration of the event loop uses up only one of them."""


class LagTolerantConnector(aiohttp.TCPConnector):
    """A connector whose timeout tolerates a slow event loop.

    With aiohttp's own timeout, a busy relay would find all healthy ranks unavailable.
    """

    def watch_acknowledgements(self) -> None:
        """From now on, end each request whose bytes are not acknowledged. One timer serves all connections."""
        asyncio.get_running_loop().call_later(CHECK_PERIOD_S, self.watch_acknowledgements)
        abort_unacknowledged(self._acquired)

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
    """Close a connection that has opened just as its request was cancelled."""
    if not connecting.cancelled() and connecting.exception() is None:
        connecting.result().close()
