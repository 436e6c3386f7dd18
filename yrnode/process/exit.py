"""How a process ended."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass

from yrnode.model.message import Message


@dataclass(frozen=True)
class ProcessExit:
    """The exit code, or the number of the signal that ended the process. Both are None if they are unknown: only the
    parent of a process can read them."""

    code: int | None = None
    signal: int | None = None

    def __str__(self) -> str:
        """Describe the end as a predicate: "was killed by SIGKILL"."""
        if self.signal is not None:
            try:
                return Message("was killed by {}", "被 {} 终止", signal.Signals(self.signal).name)
            except ValueError:
                return Message("was killed by signal {}", "被信号 {} 终止", self.signal)
        return (
            Message("exited with an unknown code", "退出，退出码未知")
            if self.code is None
            else Message("exited with code {}", "退出，退出码 {}", self.code)
        )


OnExit = Callable[[ProcessExit], None]
"""Called when a process has ended."""
