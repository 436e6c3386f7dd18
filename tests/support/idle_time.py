"""An event loop's time that passes only while the loop has nothing to do."""

import asyncio
import time


def count_only_idle_time(monkeypatch):
    """Keep a short timeout from ending a request that a server in the same loop is about to answer.

    A busy machine may pause the process for longer than such a timeout. A request that hangs still times out.
    """
    loop = asyncio.get_running_loop()
    select = loop._selector.select
    now = loop.time()

    def select_and_count(timeout):
        nonlocal now
        if (events := select(0)) or timeout == 0:
            return events
        began_at = time.monotonic()
        events = select(timeout)
        waited_s = time.monotonic() - began_at
        now += waited_s if timeout is None else min(waited_s, timeout)
        return events

    monkeypatch.setattr(loop._selector, "select", select_and_count)
    monkeypatch.setattr(loop, "time", lambda: now)
