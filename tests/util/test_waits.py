"""Waits that outlast their time: after a pause of the process, and while a start makes progress."""

import asyncio
import time

import pytest

from yrnode.util.start_wait import DefaultTimeout, StartWait
from yrnode.util.timing import LATE_S, run_with_timeout


async def test_a_pause_does_not_use_up_a_timeout():
    async def exchange():
        time.sleep(0.3 + 2 * LATE_S)
        await asyncio.sleep(0.01)
        return "answer"

    assert await run_with_timeout(exchange(), 0.3) == "answer"
    with pytest.raises(asyncio.TimeoutError):
        await run_with_timeout(asyncio.sleep(60), 0.01)


@pytest.mark.parametrize(
    ("timeout_s", "target", "is_over"),
    [
        (DefaultTimeout(0), {"is_progressing": True}, False),
        (DefaultTimeout(0), {"is_progressing": False}, True),
        (DefaultTimeout(0), {}, True),
        (0.0, {"is_progressing": True}, True),
    ],
)
def test_only_a_default_timeout_waits_for_progress(timeout_s, target, is_over):
    assert StartWait(timeout_s).is_over([None, {"config": {"targets": [target]}}]) is is_over
