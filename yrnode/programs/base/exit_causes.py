"""What the explanations of all components' exits have in common."""

from __future__ import annotations

import signal
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.policy.ranks.error_causes import classify_host_problem
from yrnode.process.exit import ProcessExit

_OWN_SIGNALS = {signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, signal.SIGTRAP}
"""A process that ends by one of these has crashed. No other process has killed it."""


def list_messages(output: list[str]) -> list[str]:
    """The lines of a component's output that say something, without the headers that yrnode adds."""
    return [line.strip() for line in output if line.strip() and not line.startswith("---")]


def create_exit_cause(
    process_exit: ProcessExit, ready: bool, detail: str, component: str, reason: Reason | None = None
) -> Cause:
    """The cause of an unexpected exit. `ready`: it had been ready. `detail`: its last meaningful message."""
    message = str(process_exit) if ready else f"did not start: {str(process_exit).removeprefix('was ')}"
    is_killed = process_exit.signal is not None and process_exit.signal not in _OWN_SIGNALS
    reason = reason or (Reason.START_FAILED if not ready else Reason.KILLED if is_killed else Reason.EXITED)
    cause = Cause(reason, message, detail, component)
    return classify_host_problem(replace(cause, exit_code=process_exit.code, signal=process_exit.signal))
