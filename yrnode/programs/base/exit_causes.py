"""What the explanations of all components' exits have in common."""

from __future__ import annotations

import re
import signal

from yrnode.model.cause import Cause, Reason
from yrnode.model.message import Message, remove_auxiliary
from yrnode.policy.ranks.error_causes import classify_host_problem
from yrnode.programs.base.program import UnexpectedExit

_OWN_SIGNALS = {signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, signal.SIGTRAP}
"""A process that ends by one of these has crashed. No other process has killed it."""
_EXCEPTION = re.compile(r"[\w.]*(Error|Exception)\b")


def list_messages(output: list[str]) -> list[str]:
    """Return the lines of a component's output that say something, without the headers that yrnode adds."""
    return [line.strip() for line in output if line.strip() and not line.startswith("---")]


def create_exit_cause(ended: UnexpectedExit, detail: str = "", reason: Reason | None = None) -> Cause:
    """Describe an unexpected exit as a cause. `detail`: its last meaningful message."""
    status = ended.status
    message = (
        str(status)
        if ended.was_ready
        else Message("did not start: {}", "未能启动：{}", remove_auxiliary(str(status)))
    )
    is_killed = _is_killed(ended)
    reason = reason or (Reason.START_FAILED if not ended.was_ready else Reason.KILLED if is_killed else Reason.EXITED)
    cause = Cause(reason, message, detail, ended.spec.name, exit_code=status.code, signal=status.signal)
    return classify_host_problem(cause)


def explain_by_last_message(ended: UnexpectedExit) -> Cause:
    """Explain the exit of a program that yrnode does not know by its last message.

    Its output does not explain a kill by another process.
    """
    messages = [] if _is_killed(ended) else list_messages(ended.lines)
    last = messages[-1] if messages else ""
    # An adopted relay, whose status is not known, may have been killed too. Its last line is then about a request.
    is_unknown = ended.status.code is None and ended.status.signal is None
    is_unrelated = is_unknown and ended.spec.is_relay and not _EXCEPTION.match(last)
    return create_exit_cause(ended, "" if is_unrelated else last)


def _is_killed(ended: UnexpectedExit) -> bool:
    return ended.status.signal is not None and ended.status.signal not in _OWN_SIGNALS
