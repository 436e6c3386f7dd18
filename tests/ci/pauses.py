"""Pause all processes of a test run at random, as a busy hypervisor does, to find tests that depend on timing."""

import contextlib
import random
import threading
import time

import psutil

PAUSE_S = 0.7


@contextlib.contextmanager
def pause_at_random(mean_interval_s):
    """Pause the descendants of this process during the block. With the interval 0, nothing is paused."""
    has_ended = threading.Event()

    def repeat_pauses():
        while mean_interval_s and not has_ended.wait(random.uniform(0, 2 * mean_interval_s)):
            _pause_descendants()

    thread = threading.Thread(target=repeat_pauses)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _pause_descendants():
    """Parents stop first and continue last, so that none finds its child stopped."""
    paused = []
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            # One that its test has stopped must stay so.
            if process.status() != psutil.STATUS_STOPPED:
                process.suspend()
                paused.append(process)
    time.sleep(PAUSE_S)
    for process in reversed(paused):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.resume()
