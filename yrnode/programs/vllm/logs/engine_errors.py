"""Find the error with which the failure of a rank began, and describe it in one line.

After the first error, each process that depends on the failed one raises an exception of its own, and so does each
open request. CANN writes its reason below the exception, or above it if the operator ran asynchronously.
"""

from __future__ import annotations

import itertools
import re
import signal
import time
from collections import Counter, deque
from pathlib import Path

from yrnode.model.known_errors import (
    PROCESS_DIED,
    UNEQUAL_WEIGHTS,
    find_known_error,
    find_table_order,
    is_consequence,
    is_victim,
    name_error,
)
from yrnode.model.limits import truncate_text
from yrnode.process.exit import ProcessExit
from yrnode.process.instance_output import read_blocks_backwards
from yrnode.programs.vllm.logs.error_records import (
    FAILURE_MARKS,
    STARTED_MARK,
    ErrorRecord,
    Kind,
    find_cann_code,
    list_errors,
    list_working_engines,
    parse_record_time,
)

MAX_SEARCHED_BLOCKS = 512
MAX_SEARCH_S = 1.0
# The tracebacks of 16 workers may fill several blocks before the first exception.
MAX_KEPT_BLOCKS = 8
FOLLOWING_BLOCKS = 3
SURVIVED_S = 60
"""A worker's exception did not cause another exception that comes this much later."""
RECENT_REFUSAL_S = 60
"""Twice the longest pause between two canaries that fail."""
# Each error, and each reason of CANN, is compared with the whole table of known errors.
MAX_COMPARED = 64
MAX_REASON_LENGTH = 500
MAX_DISTANCE_LINES = 2000
"""The most lines between an exception and a separate message of CANN that explains it."""

_REJECTION = re.compile(r"(\S+ pid=\S+ )?vllm[\w ]*: error: ")
_OF_DEVICE = re.compile(r"inner error|function error|error code|HCCL|\bACL|aclnn", re.IGNORECASE)
_HAS_DETAIL_BELOW = re.compile(r":$|validation errors? for \w+$|^terminate called after|Segfault")
_FRAME_OF_MESSAGE = re.compile(r"\(PID:\d+, Device|[-=*]{5}")
_HAS_NO_REASON = re.compile(r"[\w.]+|KeyError: .*|IndexError: \w+ index out of range")
_DIAGNOSIS = re.compile(r"\berror: (.+)")
_HEADING = re.compile(r":$|Failed to run ")
_NOISE = re.compile(
    # Places in the source of torch_npu and CANN.
    r"^\[[EF]\d+ [^\]]*\] |(?<!\S)[\w()]+:\S+\.(?:ts|cpp):\d+ |\[(?:FUNC|FILE|LINE):[^\]]*\]|c10_npu::(?:acl::)?"
    # Processes and times, which differ in each repetition of an error.
    r"|\[PID: ?\d+\]|\d{4}-\d\d-\d\d-[\d:.]+|^\s*E\w9999(?=\[)"
    r"|!{3,}|what\(\):|File \"<unknown>\", line 0,|\[type=\w+, input_value.*|, please check the stack.*"
)


def read_failure_output(path: Path, instance: str) -> list[str]:
    """Return the last lines of an instance, and before them those around the first signs of its failure."""
    # Only CPU time counts, so that a slow disk or a starved daemon does not end the search before the cause.
    deadline = time.thread_time() + MAX_SEARCH_S
    reports = Counter[str]()
    recent: deque[tuple[int, str]] = deque(maxlen=FOLLOWING_BLOCKS + 1)
    kept: dict[int, str] = {}
    precedes_mark = False
    for age, block in enumerate(itertools.islice(read_blocks_backwards(path, instance), MAX_SEARCHED_BLOCKS)):
        recent.append((age, block))
        has_mark = any(mark in block for mark in FAILURE_MARKS)
        if has_mark or precedes_mark or age == 0:
            kept.update(recent)
            kept = {key: kept[key] for key in (0, *sorted(kept)[-MAX_KEPT_BLOCKS:])}
        precedes_mark = has_mark
        reports.update(list_working_engines(block))
        has_survived = STARTED_MARK in block or max(reports.values(), default=0) >= 2
        if has_survived or time.thread_time() > deadline:
            break
    return [line for age in sorted(kept, reverse=True) for line in kept[age].splitlines()]


def find_fatal_exception(output: list[str]) -> str:
    """Return the error that has ended a process or a step of the engine. Empty if there is none."""
    errors = list_errors(output)
    first = _find_first_error(errors)
    return _describe(first, errors) if first else ""


def find_lasting_error(output: list[str]) -> str:
    """Return the fatal exception, or else a recent refusal of unequal weights, which fails each such handoff."""
    errors = list_errors(output)
    recent = _select_recent(errors, RECENT_REFUSAL_S)
    refusals = (e for e in recent if any(map(UNEQUAL_WEIGHTS.pattern.search, e.exceptions)))
    found = _find_first_error(errors) or next(refusals, None)
    return _describe(found, errors) if found else ""


def find_failed_step(output: list[str], within_s: float) -> str:
    """Return the exception that has ended a step of a worker within this time, or an essential thread."""
    errors = list_errors(output)
    first = _find_first_error([e for e in _select_recent(errors, within_s) if e.kind is Kind.STEP])
    return _describe(first, errors) if first else ""


def find_last_exception(output: list[str]) -> str:
    """Return the fatal exception of a rank that responds with errors, or else the one that it has logged last."""
    errors = list_errors(output)
    found = _find_first_error(errors) or next((e for e in reversed(errors) if _is_informative(e)), None)
    return _describe(found, errors) if found else ""


def find_root_cause(output: list[str], process_exit: ProcessExit) -> str:
    """Return why the server has exited: the argument parser's error, the first error, or else its last message."""
    if process_exit.signal in (signal.SIGKILL, signal.SIGTERM):
        # No error has caused the exit, unless an engine had already failed.
        return find_fatal_exception(output)
    if rejection := next((line for line in output if _REJECTION.match(line)), ""):
        return rejection
    errors = list_errors(output)
    if found := _find_first_error(errors, has_exited=True) or _find_other_error(errors):
        return _describe(found, errors)
    # The last message of a killed process does not explain its exit. torch_npu ends every failure with ERR99999.
    messages = (line.strip() for line in reversed(output) if process_exit.code is not None)
    return next((line for line in messages if line and not re.search("^---|ERR99999|TBE Subprocess", line)), "")


def _select_recent(errors: list[ErrorRecord], within_s: float) -> list[ErrorRecord]:
    """Return the errors that were logged within this time, and the permanent ones. The log has the local time."""
    now_s = parse_record_time(time.strftime("%d %H:%M:%S"))
    return [e for e in errors if e.is_permanent or (e.at_s is not None and 0 <= now_s - e.at_s <= within_s)]


def _find_first_error(errors: list[ErrorRecord], has_exited: bool = False) -> ErrorRecord | None:
    fatal = [e for e in errors if e.kind is not Kind.LOGGED and _is_informative(e)]
    has_headline = any(e.kind in (Kind.ENGINE, Kind.WORKER, Kind.STEP) and not _is_death(e) for e in fatal)
    has_ended = has_exited or any(e.kind not in (Kind.LOGGED, Kind.UNCAUGHT) or _is_consequence(e) for e in errors)
    # Programs also print tracebacks of exceptions that they catch.
    fatal = [
        e for e in fatal if e.kind is not Kind.UNCAUGHT or (has_ended and not has_headline and not e.has_continued)
    ]
    first = None
    for error in fatal[:MAX_COMPARED]:
        if error.is_late and (error.kind is Kind.DEATH or _is_victim(error)):
            # A rank that ends loses its peers too.
            continue
        if first is None or _replaces(error, first):
            first = error
        if error.kind in (Kind.ENGINE, Kind.CRASH) and not _is_death(first):
            break
    return first


def _replaces(later: ErrorRecord, first: ErrorRecord) -> bool:
    """Whether the later error is the better explanation."""
    if _is_death(first):
        # The process that has ended may have been slower to write than the one that watches it.
        return later.kind in (Kind.WORKER, Kind.STEP) and not _is_victim(later)
    if first.kind is Kind.WORKER:
        return later.kind is Kind.WORKER and _is_victim(first) and not _is_victim(later)
    if first.kind is not Kind.STEP:
        return False
    if _is_victim(first) and later.kind is not Kind.ENGINE:
        # The peer that a worker has lost may be a worker of the same rank.
        return (later.kind is not Kind.STEP or later.process != first.process) and not _is_victim(later)
    is_much_later = first.at_s is not None and later.at_s is not None and abs(later.at_s - first.at_s) > SURVIVED_S
    return is_much_later and not _is_death(later) and not _is_victim(later)


def _find_other_error(errors: list[ErrorRecord]) -> ErrorRecord | None:
    """Find the error that explains an exit without a fatal one.

    Requests and transfers also fail while a rank works.
    """
    consequences = [e for e in errors if _is_consequence(e)]
    own = [e for e in errors if _is_informative(e)]
    if consequences:
        is_start = any("initialization failed" in e.exceptions[-1] for e in consequences)
        own = [
            e
            for e in own
            if (e.kind is Kind.UNCAUGHT and is_start) or ("EngineCore" in e.process and not e.has_continued)
        ]
    else:
        own = [e for e in own if e.kind is Kind.UNCAUGHT] or [e for e in own if not e.has_continued]
    return next(iter([*own[-1:], *consequences]), None)


def _is_informative(error: ErrorRecord) -> bool:
    return any(not is_consequence(text) for text in _list_exceptions(error))


def _is_consequence(error: ErrorRecord) -> bool:
    return bool(error.exceptions) and not _is_informative(error)


def _is_death(error: ErrorRecord) -> bool:
    return PROCESS_DIED.pattern.search(error.exceptions[-1]) is not None


def _is_victim(error: ErrorRecord) -> bool:
    if error.is_victim is None:
        error.is_victim = is_victim(name_error(_describe(error, [])))
    return error.is_victim


def _list_exceptions(error: ErrorRecord) -> list[str]:
    """List the error's informative exceptions.

    A caught exception without a message, such as the timeout of a queue, explains nothing.
    """
    return [*(text for text in error.exceptions[:-1] if " " in text), *error.exceptions[-1:]]


def _describe(error: ErrorRecord, others: list[ErrorRecord]) -> str:
    """Describe the error in one line.

    Example: "RuntimeError: ... error code is 207001; EL0004: Failed to allocate memory. (device 3)".
    """
    chain = [text for text in _list_exceptions(error) if not is_consequence(text)] or error.exceptions[-1:]
    first = chain[0]
    last = chain[-1]
    notes = error.notes
    if _HAS_DETAIL_BELOW.search(last):
        last = f"{last} {_find_detail(notes)}"
    elif error.origin and _HAS_NO_REASON.fullmatch(last) and not is_consequence(last):
        last = f"{last}; raised in {error.origin}"
    text = _remove_noise(last)
    if len(chain) > 1 and first.partition(" ")[2] not in last.partition(" ")[2]:
        # The end of a long line is cut off.
        is_root_first = find_known_error(first) and not find_known_error(last)
        text = f"{_remove_noise(first)}; then {text}" if is_root_first else f"{text}; after {_remove_noise(first)}"
    reason = _find_reason(text, notes)
    if _OF_DEVICE.search(text) and not reason and (source := _find_reason_nearby(error, others)):
        notes = [*source.notes, *notes]
        codes = re.findall(r"error code is \d+", " ".join(source.exceptions))
        text = "; ".join([text.rstrip(".:"), *(code for code in codes[:1] if code not in text)])
        reason = _find_reason(text, notes)
    text = "; ".join(filter(None, (text, reason)))
    device = re.search(r"\(PID:\d+, Device:(\d+)", " ".join(notes))
    return truncate_text(f"{text} (device {device[1]})" if device else text)


def _find_detail(notes: list[str]) -> str:
    """Return the line with the reason. A compiler first writes headings, and which of its steps has failed."""
    lines = [note[:MAX_REASON_LENGTH] for note in notes[:MAX_COMPARED] if not _FRAME_OF_MESSAGE.search(note)]
    diagnoses = [match[1] for line in lines if (match := _DIAGNOSIS.search(line))]
    return min((*diagnoses, *lines), key=lambda line: bool(_HEADING.search(line)), default="")


def _find_reason_nearby(error: ErrorRecord, others: list[ErrorRecord]) -> ErrorRecord | None:
    """Return the nearest message that CANN has written outside of a log record."""
    native = [e for e in others if e is not error and not e.place and e.process in ("", error.process)]
    native = [e for e in native if abs(e.last_line - error.last_line) <= MAX_DISTANCE_LINES]
    explaining = [e for e in native if any(map(find_cann_code, e.notes)) or "error code is" in "".join(e.exceptions)]
    return min(explaining, key=lambda e: abs(e.last_line - error.last_line), default=None)


def _find_reason(exception: str, notes: list[str]) -> str:
    """Return CANN's most specific line. Its summary after `[Error]:` only translates the number."""
    lines = [line for line in notes if find_cann_code(line) or "[FUNC:" in line or line.startswith("[Error]:")]
    lines = [line for line in lines if not line.endswith("Inner Error!")][:MAX_COMPARED]
    exception_order = find_table_order(exception) if lines else 0

    def get_order(line: str) -> tuple[int, bool, bool, bool, bool]:
        order = find_table_order(line[:MAX_REASON_LENGTH], exception_order)
        code = find_cann_code(line)
        is_general = not code or code.endswith("9999")
        return order, is_general, "errorStr:" not in line, not code, line.startswith("[Error]:")

    best = min(lines, key=get_order, default="")
    return _remove_noise(best.rpartition("errorStr:")[2].removeprefix("[Error]:"))


def _remove_noise(text: str) -> str:
    text = re.sub("The Inner error is reported as above.{0,80} operator name is", "inner error in operator", text)
    return " ".join(_NOISE.sub("", text).split())
