"""Find out whether a starting rank makes progress: a bar in its log advances, or it reads weights.

Both count only for as long as a load can need them, so a start that repeats its work for ever is not progressing.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from yrnode.injected.model_files import is_weights, list_model_files
from yrnode.process.instance_output import OutputReader
from yrnode.process.process_table import ProcessInfo
from yrnode.process.read_counters import ReadCounters, list_used_files, read_counters
from yrnode.programs.vllm.logs.start_log import find_bars

MAX_PASSES = 2
"""How often a start may load the same weights. A draft model is read from the same files, with the same bar."""
MAX_BARS = 256
MIN_STEP_BYTES = 64 * 1024
"""The least amount that counts as progress."""


@dataclass
class _Bar:
    share: float
    passes: int = 1


class BarProgress:
    """Keeps the furthest position of each progress bar."""

    def __init__(self) -> None:
        self._bars: dict[str, _Bar] = {}

    def detect_advance(self, output: str) -> bool:
        """Whether a bar is further in these new lines than it has been before."""
        advances = [self._move_bar(name, share) for name, share in find_bars(output)]
        return any(advances)

    def _move_bar(self, name: str, share: float) -> bool:
        bar = self._bars.get(name)
        if bar is None:
            if len(self._bars) < MAX_BARS:
                self._bars[name] = _Bar(share)
            return name in self._bars
        if share < bar.share == 1 and bar.passes < MAX_PASSES:
            bar.passes += 1
        elif share <= bar.share:
            return False
        bar.share = share
        return True


class ReadProgress:
    """Counts the bytes that the processes of a rank read, up to `MAX_PASSES` times the size of their weights.

    The kernel does not count by file. So the reads of an engine's processes count against the model's files, and
    those of any process against the weight files that it has open.
    """

    def __init__(self, model: Path) -> None:
        self._model = model
        self._model_sizes: dict[Path, int] | None = None
        self._counters: dict[int, ReadCounters] = {}
        self._sizes: dict[int | str, dict[Path, int]] = {}
        self._read_bytes = Counter[int | str]()
        self._unreported_bytes = 0

    def detect_advance(self, processes: Iterable[ProcessInfo], engine_pids: Collection[int]) -> bool:
        """Whether they have read further weights since the last call that returned True."""
        earlier = self._counters
        self._counters = {}
        for process in processes:
            before = earlier.get(process.pid)
            counters = self._counters[process.pid] = read_counters(process.pid, before)
            if before is not None and (count := counters.count_bytes_since(before)):
                self._add_bytes(process, count, is_engine=process.pid in engine_pids)
        if self._unreported_bytes < MIN_STEP_BYTES:
            return False
        self._unreported_bytes = 0
        return True

    def _add_bytes(self, process: ProcessInfo, count: int, *, is_engine: bool) -> None:
        # A script that starts a program again and again must not get a new allowance each time.
        reader = process.pid if is_engine else process.comm
        sizes = self._sizes.setdefault(reader, dict(self._measure_model()) if is_engine else {})
        sizes |= _measure_weights(list_used_files(process.pid) - sizes.keys())
        count = min(count, MAX_PASSES * sum(sizes.values()) - self._read_bytes[reader])
        self._read_bytes[reader] += count
        self._unreported_bytes += count

    def _measure_model(self) -> dict[Path, int]:
        if self._model_sizes is None:
            with contextlib.suppress(OSError, ValueError):
                self._model_sizes = _measure_weights(list_model_files(self._model).values())
        return self._model_sizes or {}


def _measure_weights(paths: Iterable[Path]) -> dict[Path, int]:
    """Return the sizes of those files that have weights, by their real paths."""
    sizes = {}
    for path in paths:
        # The cache of a model hub names each file by its hash.
        if is_weights(path) or path.parent.name == "blobs":
            with contextlib.suppress(OSError):
                sizes[Path(os.path.realpath(path))] = path.stat().st_size
    return sizes


class StartProgress:
    """Follows one start of a rank."""

    def __init__(self, log_file: Path, instance: str, model: Path) -> None:
        self._output = OutputReader(log_file, instance)
        self._bars = BarProgress()
        self._reads = ReadProgress(model)

    def detect_advance(self, processes: Iterable[ProcessInfo], engine_pids: Collection[int]) -> bool:
        """Whether it has made progress since the last call. This reads files, so it runs in a thread."""
        has_read = self._reads.detect_advance(processes, engine_pids)
        return self._bars.detect_advance(self._output.read_new_lines()) or has_read
