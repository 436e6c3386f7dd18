"""Limits of one import. Below them, time and memory grow linearly with what the scripts contain and run."""

import time

from yrnode.importer.model.import_notes import ScriptLine
from yrnode.model.errors import UsageError

MAX_FILES = 5000
MAX_FILE_BYTES = 1024 * 1024
MAX_TOTAL_BYTES = 16 * 1024 * 1024
MAX_STEPS = 2_500_000
"""A step is a word that is parsed or expanded, a command that is followed, or a comparable amount of work."""
MAX_ITERATIONS = 100_000
"""The most iterations of one loop, and the most numbers of one range."""
MAX_DEPTH = 64
"""The deepest nesting of blocks, substitutions and calls."""
MAX_VALUE_CHARS = 1024 * 1024
MAX_PROCESSES = 20_000
MAX_CPU_S = 15.0
"""The limit of CPU time, which catches steps that take unusually long."""
_CHARS_PER_STEP = 100
_STEPS_PER_CLOCK_SAMPLE = 200


class ScriptLimitError(UsageError):
    def __init__(self, source: ScriptLine, problem: str) -> None:
        super().__init__(f"{source}: {problem}, which is the limit of yrnode import")


class StepBudget:
    """A counter of the work for all scripts of an import."""

    def __init__(self) -> None:
        self.source = ScriptLine("", 0)
        """The line that is being read."""
        self._steps = 0.0
        self._processes = 0
        self._next_sample = 0.0
        self._deadline = time.process_time() + MAX_CPU_S

    def spend(self, steps: float = 1) -> None:
        self._steps += steps
        if self._steps < self._next_sample:
            return
        self._next_sample = self._steps + _STEPS_PER_CLOCK_SAMPLE
        self.require(self._steps <= MAX_STEPS, f"the scripts run more than {MAX_STEPS} commands and words")
        self.require(time.process_time() < self._deadline, f"the scripts need more than {MAX_CPU_S:.0f} s of CPU")

    def spend_chars(self, count: int) -> None:
        """Check the length of a value against its limit, and charge the budget for it."""
        self.check_chars(count)
        self.spend(1 + count / _CHARS_PER_STEP)

    def check_chars(self, count: int) -> None:
        if count > MAX_VALUE_CHARS:
            raise ScriptLimitError(self.source, f"a value is longer than {MAX_VALUE_CHARS} characters")

    def count_process(self) -> None:
        self._processes += 1
        self.require(self._processes <= MAX_PROCESSES, f"the scripts start more than {MAX_PROCESSES} processes")

    def check_iterations(self, count: int) -> None:
        if count > MAX_ITERATIONS:
            raise ScriptLimitError(self.source, f"a loop or range has more than {MAX_ITERATIONS} iterations")

    def check_depth(self, depth: int) -> None:
        if depth > MAX_DEPTH:
            raise ScriptLimitError(self.source, f"blocks or calls are nested more than {MAX_DEPTH} levels deep")

    def require(self, condition: bool, problem: str) -> None:
        if not condition:
            raise ScriptLimitError(self.source, problem)
