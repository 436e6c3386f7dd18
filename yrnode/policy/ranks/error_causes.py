"""Classify a failure by the error in the output of its component, which is the `detail` of its cause."""

from __future__ import annotations

import re
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.known_errors import OTHER_ERROR, PORT_IN_USE, name_error
from yrnode.model.message import Message

_HOST_ERRORS = (
    (
        Reason.DEVICE_BUSY,
        Message("too little memory of its device is free", "其设备的可用显存不足"),
        "free memory on device.* less than desired",
    ),
    (
        Reason.DEVICE_BUSY,
        Message("memory of its device was freed while vLLM measured it", "vLLM 测量显存期间有显存被释放"),
        "error in memory profiling",
    ),
    (Reason.PORT_IN_USE, Message("a port is in use", "端口被占用"), PORT_IN_USE.pattern.pattern),
    (
        Reason.INSUFFICIENT_MEMORY,
        Message("too little memory is free", "可用内存不足"),
        r"cannot allocate memory(?! in static TLS)|\bMemoryError|bad_alloc",
    ),
    (
        Reason.TASK_LIMIT,
        Message("too many threads run", "线程过多"),
        r"start new thread|newosproc|pthread_create|Errno 11\]",
    ),
    (Reason.DISK_FULL, Message("a disk is full", "磁盘已满"), "no space left on device"),
    (Reason.DISK_FULL, Message("a disk quota is exceeded", "超出磁盘配额"), "disk quota exceeded"),
)


def classify_host_problem(cause: Cause) -> Cause:
    """Give a failed start another reason if its error shows a condition of the host, which may pass by itself."""
    for reason, problem, pattern in _HOST_ERRORS if cause.reason is Reason.START_FAILED else ():
        if re.search(pattern, cause.detail, re.IGNORECASE):
            return replace(
                cause, reason=reason, message=Message("{}, because {}", "{}，原因：{}", cause.message, problem)
            )
    return cause


def classify_rank_error(cause: Cause) -> Cause:
    """Classify a rank's failure, and add the name of its error, from which the culprit and the advice follow."""
    cause = classify_host_problem(cause)
    if any(cause.reason is reason for reason, *_ in _HOST_ERRORS):
        return replace(cause, error=PORT_IN_USE.name if cause.reason is Reason.PORT_IN_USE else OTHER_ERROR)
    return replace(cause, error=name_error(cause.detail, cause.reason in (Reason.START_FAILED, Reason.START_TIMEOUT)))
