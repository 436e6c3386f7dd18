"""Decide what follows the exit of the daemon: another daemon, or the end of the container."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.node.container.contract import EXIT_DETACHED

MIN_DELAY_S = 0.2
MAX_DELAY_S = 30.0
STABLE_RUNTIME_S = 60.0
"""After a daemon has run for this long, its exit counts as the first failure again."""
MAX_SHUTDOWN_DELAY_S = 1.0
SHUTDOWN_RESTART_LIMIT = 5


@dataclass(frozen=True)
class RestartDaemon:
    delay_s: float


@dataclass(frozen=True)
class ExitInit:
    exit_code: int


def decide_daemon_restart(code: int | None, served: bool, stopping: bool, failures: int) -> RestartDaemon | ExitInit:
    """`code`: the daemon's exit code, None after a signal. `served`: a daemon has supervised components before.
    `stopping`: the container is to stop. `failures`: consecutive unexpected exits, with this one.

    If the first daemon refuses to start, for example because of an error in the cluster file, the container ends with
    its exit code. Once components may run, there is always another daemon: neither a later error in the file nor a
    full disk is a reason to end the engines.
    """
    if code == 0:
        return ExitInit(0)
    if code is not None and code != EXIT_DETACHED and not served:
        return ExitInit(code)
    delay_s = compute_restart_delay(failures)
    if not stopping:
        return RestartDaemon(delay_s)
    return ExitInit(1) if failures > SHUTDOWN_RESTART_LIMIT else RestartDaemon(min(MAX_SHUTDOWN_DELAY_S, delay_s))


def compute_restart_delay(failures: int) -> float:
    """0 without a failure, then doubled with each one up to half a minute."""
    return float(min(MAX_DELAY_S, MIN_DELAY_S * 2 ** (min(failures, 20) - 1))) if failures > 0 else 0.0
