"""Let a test that times out fail by itself, while the run goes on.

pytest-timeout has one alarm for the whole test. That ends the run if it interrupts pytest between two phases, and
it is lost if an event loop catches its exception. So here each phase has its own alarm, which repeats.
"""

import signal
from types import TracebackType

import pytest
import pytest_timeout

_SETTINGS = pytest.StashKey[pytest_timeout.Settings]()


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings):
    item.stash[_SETTINGS] = settings
    return True


def _limit_phase(item):
    if (settings := item.stash.get(_SETTINGS, None)) is None:
        return (yield)
    signal.signal(signal.SIGALRM, lambda *_: pytest_timeout.timeout_sigalrm(item, settings))
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, settings.timeout)
    try:
        return (yield)
    except BaseException as error:
        _add_missing_lines(error.__traceback__)
        raise
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _add_missing_lines(traceback):
    """An alarm may interrupt a loop's jump, which has no line. pytest would end the run at such a traceback."""
    while following := traceback.tb_next:
        if following.tb_lineno is None:
            frame = following.tb_frame
            traceback.tb_next = TracebackType(following.tb_next, frame, 0, frame.f_code.co_firstlineno)
        traceback = traceback.tb_next


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    return (yield from _limit_phase(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    return (yield from _limit_phase(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    return (yield from _limit_phase(item))
