"""What follows the exit of the daemon, as a table."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from yrnode.node.container.contract import EXIT_DETACHED, INIT_PID_VARIABLE, is_child_of_init
from yrnode.node.container.init_process import (
    MAX_DELAY_S,
    SHUTDOWN_RESTART_LIMIT,
    compute_restart_delay,
    decide_exit_code,
)

KILLED = None


@pytest.mark.parametrize(
    ("code", "served", "stopping", "failures", "exit_code", "delay_s"),
    [
        (0, True, True, 1, 0, None),
        (0, True, False, 1, 0, None),
        (2, False, False, 1, 2, None),
        (1, False, True, 1, 1, None),
        (127, False, False, 1, 127, None),
        # An error in the cluster file after the first start.
        (2, True, False, 1, None, 0.2),
        (KILLED, False, False, 1, None, 0.2),
        (KILLED, True, False, 1, None, 0.2),
        (KILLED, True, False, 3, None, 0.8),
        (KILLED, True, False, 1000, None, MAX_DELAY_S),
        (EXIT_DETACHED, True, False, 0, None, 0),
        (EXIT_DETACHED, False, False, 0, None, 0),
        # Another daemon continues the stop, up to a limit.
        (KILLED, True, True, 1, None, 0.2),
        (2, True, True, SHUTDOWN_RESTART_LIMIT, None, 1),
        (2, True, True, SHUTDOWN_RESTART_LIMIT + 1, 1, None),
    ],
)
def test_what_follows_the_exit_of_the_daemon(
    code: int | None, served: bool, stopping: bool, failures: int, exit_code: int | None, delay_s: float | None
) -> None:
    assert decide_exit_code(code, served=served, stopping=stopping, failures=failures) == exit_code
    if exit_code is None:
        assert compute_restart_delay(failures, stopping) == delay_s


@given(st.one_of(st.none(), st.integers(1, 255)), st.integers(0, 10**9))
def test_a_daemon_that_has_served_is_always_restarted_with_a_delay(code: int | None, failures: int) -> None:
    assert decide_exit_code(code, served=True, stopping=False, failures=failures) is None
    assert compute_restart_delay(failures) <= MAX_DELAY_S


@given(st.integers(0, 10**9))
def test_the_delay_never_decreases_with_more_failures(failures: int) -> None:
    assert compute_restart_delay(failures) <= compute_restart_delay(failures + 1)


def test_only_a_child_of_the_init_process_is_the_daemon() -> None:
    assert is_child_of_init({INIT_PID_VARIABLE: str(os.getppid())})
    assert not is_child_of_init({INIT_PID_VARIABLE: str(os.getpid())})
    assert not is_child_of_init({})
