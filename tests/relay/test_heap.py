"""The heap is trimmed after a peak of requests, but not while the next peak would pause for that."""

import asyncio
from unittest.mock import MagicMock, Mock

from tests.support.relay import create_settings
from yrnode.relay import server


def test_a_trim_waits_for_the_end_of_the_next_peak(monkeypatch):
    def pass_period(active, active_at_timer):
        relay._entry.active = active
        relay._return_memory()
        relay._entry.active = active_at_timer
        for call in loop.call_later.call_args_list:
            _, callback, *arguments = call.args
            callback(*arguments)
        loop.reset_mock()

    monkeypatch.setattr(server, "Acceptor", Mock())
    relay = server.RelayServer(Mock(settings=create_settings("", "")), MagicMock(), 0)
    loop = Mock()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    monkeypatch.setattr(server, "trim_heap", Mock())
    pass_period(200, 200)
    pass_period(0, 30)
    assert not server.trim_heap.called
    pass_period(0, 0)
    pass_period(0, 0)
    assert server.trim_heap.call_count == 1
