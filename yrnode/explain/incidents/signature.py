"""Reduce the cause of an incident to the parts that stay the same if the fault occurs again."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from yrnode.model.cause import Cause, Reason
from yrnode.model.known_errors import KNOWN_ERRORS, find_known_error

COMPARED_LENGTH = 120
"""Details are shortened, at a place that depends on the length of their numbers."""

_EXCEPTION = re.compile(r"(?<![\w.])[\w.]*(?:Error|Exception)(?::[^;]*|(?=;|$))")
_ERROR_CODE = re.compile(r"(?i:code|errno|error|ret|result)(?: is)?\W{0,3}([125]07\d{3}\b)|\b(E[A-Z]\d{4})\b")
_VARYING_PARTS = (
    re.compile(r"\b\w*cmpl-[\w-]+|(?i:\breq(?:uest)?[ _-]?ids?\b\W{1,4}[\w-]+)"),
    re.compile(r"\b0x[0-9a-fA-F]+|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?<![A-Za-z])[0-9a-f]{6,}\b"),
    re.compile(r"(?<=[/_-])tmp\w{6,}|\b(?:[A-Za-z_]*\d+[A-Za-z_]+){2}\w*"),
    re.compile(r"-?\d+(?: ?(?:[KMGT]i?B|bytes?|B|ms|s|min|h|d)\b)?"),
    re.compile(r"#(?:[ ,.:T/-]*#)+"),
)
"""Request IDs; addresses and other IDs; random names; numbers, sizes and times; sequences of these."""
_EXHAUSTION = re.compile(
    r"too many open files|cannot allocate memory|can't start new thread|(?<!OutOf)MemoryError|bad_alloc"
    r"|no space left",
    re.IGNORECASE,
)
_DEVICE = re.compile(r"\b(?:chip ?id|device(?:[ _]?id)?|npu)[ :=]{1,2}(\d{1,2})\b(?:, ?die ?id:(\d))?", re.IGNORECASE)
DEVICE_ERRORS = frozenset({"memory-fault", "device-unavailable", "npu-exception"})
REQUEST_ERRORS = frozenset({"start-rejected", "npu-memory", "npu-exception", "npu-operator", "native-crash"})
"""The known errors that a faulty device can cause, and those that a request can cause."""


@dataclass(frozen=True)
class Signature:
    """The parts of a cause that stay the same if the fault occurs again.

    `key`: equal for the same fault. `text`: the exception, or else the message.

    `is_crash`: a process that had started well has failed with an error that a request can cause. `device`: None
    unless the error is one of a device, and then its number, if the error has it.
    """

    key: str
    text: str
    is_crash: bool
    is_exhaustion: bool
    device: str | None


@lru_cache(maxsize=1024)
def compute_signature(cause: Cause) -> Signature:
    # The exception of a victim is the same for every fault of its peers.
    detail = "" if cause.is_symptom else cause.detail
    found = _EXCEPTION.search(detail)
    known = KNOWN_ERRORS.get(cause.error) or find_known_error(detail)
    exception = found[0].strip() if found else detail.partition(";")[0] if known else ""
    text = exception or cause.message.removeprefix("was ")
    codes = sorted({code for found in _ERROR_CODE.findall(detail) for code in found if code})
    stable = normalize_text(text)[:COMPARED_LENGTH]
    key = (stable, *codes) if exception else (stable, *codes, cause.reason.value, str(cause.exit_code))
    is_exhaustion = cause.reason is Reason.OUT_OF_MEMORY or cause.at_task_limit or bool(_EXHAUSTION.search(detail))
    is_crash = (
        bool(exception) and _has_failed_while_serving(cause) and (known is None or known.name in REQUEST_ERRORS)
    )
    device = _find_device(detail) if known and known.name in DEVICE_ERRORS else None
    return Signature(" ".join(key), text, is_crash, is_exhaustion, device)


def _has_failed_while_serving(cause: Cause) -> bool:
    """Whether the cause is that of a process that had started well.

    Without an error from the log, the exception in the detail of a check may be that of the probe.
    """
    if cause.reason in (Reason.CHECK_FAILED, Reason.HUNG):
        return bool(cause.error)
    return cause.reason in (Reason.EXITED, Reason.ENGINE_FAULT)


def normalize_text(text: str) -> str:
    """Replace pids, addresses, sizes, times and request IDs by `#`."""
    for part in _VARYING_PARTS:
        text = part.sub("#", text)
    return text


def _find_device(detail: str) -> str:
    found = _DEVICE.search(detail)
    if found is None:
        return ""
    return f"{found[1]} die {found[2]}" if found[2] not in (None, "0") else found[1]
