"""How a process ended."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass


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
                return f"was killed by {signal.Signals(self.signal).name}"
            except ValueError:
                return f"was killed by signal {self.signal}"
        return "exited with an unknown code" if self.code is None else f"exited with code {self.code}"


OnExit = Callable[[ProcessExit], None]
"""Called when a process has ended."""
