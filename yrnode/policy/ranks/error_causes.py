"""Classify a failure by the error in the output of its component, which is the `detail` of its cause."""

from __future__ import annotations

import re
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.known_errors import OTHER_ERROR, PORT_IN_USE, name_error

_HOST_ERRORS = (
    (Reason.DEVICE_BUSY, "too little memory of its device is free", "free memory on device.* less than desired"),
    (Reason.DEVICE_BUSY, "memory of its device was freed while vLLM measured it", "error in memory profiling"),
    (Reason.PORT_IN_USE, "a port is in use", PORT_IN_USE.pattern.pattern),
    (
        Reason.INSUFFICIENT_MEMORY,
        "too little memory is free",
        r"cannot allocate memory(?! in static TLS)|\bMemoryError|bad_alloc",
    ),
    (Reason.TASK_LIMIT, "too many threads run", r"start new thread|newosproc|pthread_create|Errno 11\]"),
    (Reason.DISK_FULL, "a disk is full", "no space left on device"),
    (Reason.DISK_FULL, "a disk quota is exceeded", "disk quota exceeded"),
)


def classify_host_problem(cause: Cause) -> Cause:
    """Give a failed start another reason if its error shows a condition of the host, which may pass by itself."""
    for reason, problem, pattern in _HOST_ERRORS if cause.reason is Reason.START_FAILED else ():
        if re.search(pattern, cause.detail, re.IGNORECASE):
            return replace(cause, reason=reason, message=f"{cause.message}, because {problem}")
    return cause


def classify_rank_error(cause: Cause) -> Cause:
    """Classify a rank's failure, and add the name of its error, from which the culprit and the advice follow."""
    cause = classify_host_problem(cause)
    if any(cause.reason is reason for reason, *_ in _HOST_ERRORS):
        return replace(cause, error=PORT_IN_USE.name if cause.reason is Reason.PORT_IN_USE else OTHER_ERROR)
    return replace(cause, error=name_error(cause.detail, cause.reason in (Reason.START_FAILED, Reason.START_TIMEOUT)))
