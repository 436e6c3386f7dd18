"""Divide the output of a rank into its errors.

All processes of a rank write to one file, so their lines are mixed. Most lines name their process and log record:

    (Worker_TP1 pid=71) ERROR 01-31 12:00:00 [multiproc_executor.py:903] WorkerProc hit an exception.

Native code, and a worker that has just started, write without the process. Uncaught exceptions have no record.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from yrnode.injected.middleware.essential_threads import ENGINE_THREADS, WORKER_THREAD, is_essential
from yrnode.model.known_errors import NATIVE_CRASH, PROCESS_DIED, UNEQUAL_WEIGHTS
from yrnode.process.instance_output import COLOUR

STARTED_MARK = "Application startup complete"
MAX_LINE_LENGTH = 4000
MAX_NOTES = 200
MAX_GAP_LINES = 400
"""A line that follows an exception after more lines of other processes does not belong to it."""


class Kind(Enum):
    ENGINE = auto()  # has ended an EngineCore
    WORKER = auto()  # has ended a worker, or the process that inspects the model
    STEP = auto()  # has ended a step of a worker, or an essential thread. The process may stay alive
    CRASH = auto()  # native code has ended a process
    DEATH = auto()  # a process reports that another one has ended
    UNCAUGHT = auto()  # a traceback without a log record
    LOGGED = auto()  # the process has continued, or has lost a thread that it can do without
    IGNORED = auto()


_HEADLINES = {
    Kind.ENGINE: ("EngineCore encountered a fatal error", "EngineCore failed", "EngineCore hit an exception"),
    Kind.WORKER: ("WorkerProc failed", "Error in inspecting model architecture"),
    Kind.STEP: ("WorkerProc hit an exception", "Error getting async model runner output"),
    Kind.LOGGED: (
        "Exception in thread",
        "Exception in ASGI",
        "Exception in callback",
        "exception was never retrieved",
    ),
    Kind.IGNORED: ("Exception ignored", "Process ForkServer", "--- Logging error"),
}
_CRASH_MARKS = ("terminated with exception", "symbol lookup error", "error while loading shared libraries")
FAILURE_MARKS = (
    *_HEADLINES[Kind.ENGINE],
    *_HEADLINES[Kind.WORKER],
    *_HEADLINES[Kind.STEP],
    *_CRASH_MARKS,
    *(f"{name}:" for name in (WORKER_THREAD, *ENGINE_THREADS)),
    *("died unexpectedly", "terminate called", "Segfault", "Segmentation fault", "Fatal Python error"),
)
"""Plain texts, which can be searched in megabytes of output."""

_PROCESS = r"\([\w:.-]+(?: [\w=]+)? pid=\d+[^()]{0,40}\)"
_JOINED = re.compile(rf"(?<=.)(?<!\) )(?={_PROCESS} )")
_LINE = re.compile(
    rf"(?:(?P<process>{_PROCESS}) ?)*(?:\[rank\d+\]: ?)?"
    r"(?:(?P<level>DEBUG|INFO|WARNING|ERROR|CRITICAL)"
    r"(?::\s+| \d\d-(?P<time>\d\d \d\d:\d\d:\d\d)\S* \[?(?P<place>[^\s\]]+)\] ?))?(?P<text>.*)"
)
_EXCEPTION = re.compile(r"(?:\w+\.)*_?(?=\w*[a-z])[A-Z]\w*(?=:|$)")
_FRAME = re.compile(r' +File "(?:[^"]*/)?([^"/]+)", line (\d+), in (\S+)')
_ENDED_THREAD = re.compile(r"Exception in thread (.+):")
_CHAINED = ("The above exception was the direct cause", "During handling of the above exception")
_DEVICE_ERROR = re.compile(r"(?:NPU|HCCL|OPS) function error|Watchdog caught")
_CANN_CODE = re.compile(r"^\s*(E[A-Z\d]\d{4})\b|\((E[A-Z\d]\d{4})\):")
_THROUGHPUT = re.compile(r"Engine (\d+): Avg prompt throughput: ([\d.]+) \S+ Avg generation throughput: ([\d.]+)")


class LogLine(NamedTuple):
    process: str
    level: str
    time: str
    place: str
    text: str


@dataclass
class ErrorRecord:
    """An error in a rank's log.

    `exceptions`: a chain, whose last one was not caught. `notes`: the lines below them. `at_s`: the time in its log
    record. `has_continued`: its process has logged work since. `is_late`: the rank was already ending.
    """

    kind: Kind
    process: str
    place: str
    at_s: int | None
    is_late: bool
    last_line: int
    exceptions: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    has_continued: bool = False
    is_open: bool = True
    """Whether another exception of the chain may follow."""
    has_frames: bool = False
    is_permanent: bool = False
    """Whether it has ended an essential thread, which vLLM never starts again."""
    origin: str = ""
    """The last frame of its traceback, such as "step (runner.py:5)"."""
    is_victim: bool | None = None
    """Whether another process has caused it. It is None until that is needed, because it takes long to find out."""


def list_working_engines(text: str) -> list[str]:
    """List an engine for each report of a throughput.

    The first one after an error may be about the time before it.
    """
    return [engine for engine, *rates in _THROUGHPUT.findall(text) if "".join(rates).strip("0.")]


def list_errors(output: Iterable[str]) -> list[ErrorRecord]:
    """Return the errors in the order of their first lines, without those that the rank has survived."""
    parser = _Parser()
    for number, line in enumerate(split_lines(output)):
        parser.add_line(number, line)
    return [error for error in parser.errors[parser.survived_count :] if error.kind is not Kind.IGNORED]


def parse_record_time(text: str) -> int:
    """Return the second within the month for a time such as "31 12:00:00"."""
    day, hour, minute, second = map(int, re.split("[ :]", text))
    return ((day * 24 + hour) * 60 + minute) * 60 + second


def find_cann_code(line: str) -> str:
    """Return CANN's error code in the line, such as "EL0004", or an empty string.

    A code that ends in 9999 is a general one.
    """
    match = _CANN_CODE.search(line)
    return match[1] or match[2] if match else ""


def split_lines(output: Iterable[str]) -> Iterator[LogLine]:
    for line in output:
        plain = COLOUR.sub("", line[:MAX_LINE_LENGTH]).rstrip()
        # A process may begin its line before another one has ended its own.
        for part in _JOINED.split(plain) if plain.find(" pid=", 40) > 0 else (plain,):
            if match := _LINE.match(part):
                yield LogLine(*match.groups(""))


class _Parser:
    def __init__(self) -> None:
        self.errors: list[ErrorRecord] = []
        self.survived_count = 0
        self._latest: dict[str, ErrorRecord] = {}
        """By process: the error that its next line may belong to."""
        self._since_work: dict[str, list[ErrorRecord]] = {}
        self._counts_at_report: dict[str, int] = {}
        """By engine: the number of errors at its last report of a throughput."""
        self._is_ending = False

    def add_line(self, number: int, line: LogLine) -> None:
        if line.level == "INFO":
            self._record_work(line)
        # The input of a failed step may contain any text.
        elif line.level not in ("DEBUG", "WARNING") and not line.place.startswith("dump_input"):
            self._add_error_line(number, line)

    def _record_work(self, line: LogLine) -> None:
        self._is_ending = self._is_ending or "Parent process exited" in line.text
        if line.place and not self._is_ending:
            for error in (*self._since_work.pop(line.process, ()), *self._since_work.pop("", ())):
                error.has_continued = True
        count = len(self.errors) if STARTED_MARK in line.text else 0
        for engine in list_working_engines(line.text):
            count = self._counts_at_report.get(engine, 0)
            self._counts_at_report[engine] = len(self.errors)
        survived = self.errors[self.survived_count : count]
        if survived and not any(error.kind is Kind.ENGINE for error in survived):
            self.survived_count = count
            for error in survived:
                if self._latest.get(error.process) is error:
                    del self._latest[error.process]

    def _add_error_line(self, number: int, line: LogLine) -> None:
        text = line.text
        error = self._latest.get(line.process)
        if error and (error.exceptions or error.notes):
            is_other_record = line.place not in ("", error.place)
            error = None if is_other_record or number - error.last_line > MAX_GAP_LINES else error
        if text.startswith(" ") and error:
            self._add_note(number, error, text)
        elif _has_ended_essential_thread(line):
            self._begin(number, line, Kind.STEP).is_permanent = True
        elif kind := next((kind for kind, marks in _HEADLINES.items() if any(m in text for m in marks)), None):
            # Workers without a prefix cannot be distinguished.
            if not (error and error.kind is kind and not error.exceptions):
                self._begin(number, line, kind)
        elif text.startswith("Traceback (most recent call last)"):
            if not (error and (error.is_open or _is_same_record(error, line))):
                error = self._begin(number, line, Kind.LOGGED if line.level else Kind.UNCAUGHT)
            error.has_frames = True
            error.last_line = number
        elif error and text.startswith(_CHAINED):
            error.is_open = True
        elif _is_exception(text, error):
            self._add_exception(number, line, error)
        elif kind := _find_untraced_kind(line):
            self._add_exception(number, line, self._begin(number, line, kind))
        elif error or find_cann_code(text):
            self._add_note(number, error or self._begin(number, line, Kind.LOGGED), text)

    def _begin(self, number: int, line: LogLine, kind: Kind) -> ErrorRecord:
        at_s = parse_record_time(line.time) if line.time else None
        error = self._latest[line.process] = ErrorRecord(
            kind, line.process, line.place, at_s, self._is_ending, number
        )
        self.errors.append(error)
        self._since_work.setdefault(line.process, []).append(error)
        return error

    def _add_exception(self, number: int, line: LogLine, error: ErrorRecord | None) -> None:
        if error and not error.is_open and _is_same_record(error, line):
            return
        if not (error and error.is_open):
            error = self._begin(number, line, Kind.LOGGED if line.level else Kind.UNCAUGHT)
        error.exceptions.append(line.text)
        # The message of an exception may contain the traceback of a subprocess or a compiler.
        error.is_open = line.text.endswith(":") and error.kind is not Kind.CRASH
        error.has_frames = False
        error.last_line = number
        error.place = line.place

    def _add_note(self, number: int, error: ErrorRecord, text: str) -> None:
        if error.has_frames:
            if frame := _FRAME.match(text):
                error.origin = frame.expand(r"\3 (\1:\2)")
            return
        if not error.exceptions:
            if not error.notes and not find_cann_code(text):
                return
            error.is_open = error.is_open and error.kind is not Kind.LOGGED
        if text.strip() and len(error.notes) < MAX_NOTES:
            error.notes.append(text)
            error.last_line = number


def _has_ended_essential_thread(line: LogLine) -> bool:
    """Whether Python reports that. A log record, or a line of the API server, may quote a client."""
    match = _ENDED_THREAD.fullmatch(line.text)
    return match is not None and is_essential(match[1]) and not line.level and "apiserver" not in line.process.lower()


def _is_same_record(error: ErrorRecord, line: LogLine) -> bool:
    """Whether the line continues the error's log record.

    Several workers without a prefix write the same record at once. The first exception counts.
    """
    return error.kind in (Kind.WORKER, Kind.STEP) and bool(line.place) and line.place == error.place


def _is_exception(text: str, error: ErrorRecord | None) -> bool:
    match = _EXCEPTION.match(text)
    has_frames = error is not None and error.has_frames
    return match is not None and (has_frames or match[0].endswith(("Error", "Exception")))


def _find_untraced_kind(line: LogLine) -> Kind | None:
    """Return the kind of an error that has no traceback."""
    if PROCESS_DIED.pattern.search(line.text):
        return Kind.DEATH
    if line.level:
        # Other records may quote a client.
        is_refusal = "handoff_terms.py" in line.place and UNEQUAL_WEIGHTS.pattern.search(line.text)
        return Kind.LOGGED if is_refusal else None
    if any(mark in line.text for mark in _CRASH_MARKS) or NATIVE_CRASH.pattern.search(line.text):
        return Kind.CRASH
    return Kind.LOGGED if _DEVICE_ERROR.search(line.text) else None
