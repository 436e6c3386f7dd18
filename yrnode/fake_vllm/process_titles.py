"""Names and log lines of the processes, as ps, /proc and the log show them."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import time

PR_SET_NAME = 15
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR")
_prefix = ""
_level = os.environ.get("VLLM_LOGGING_LEVEL", "")
_min_level = LEVELS.index(_level if _level in LEVELS else "INFO")


def set_comm(name: str) -> None:
    """Set /proc/PID/comm. The kernel keeps 15 characters."""
    ctypes.CDLL(None).prctl(PR_SET_NAME, name.encode()[:15], 0, 0, 0)


def set_title(title: str) -> None:
    """Replace the name and the whole command line, as setproctitle does.

    Like setproctitle, it also clears /proc/PID/environ, unless SPT_NOENV is set. The parent process keeps its own
    command line, because the memory is copied on write.
    """
    set_comm(title)
    with open("/proc/self/stat", encoding="utf-8", errors="replace") as f:
        fields = f.read().rpartition(")")[2].split()
    arg_start, arg_end, env_start, env_end = map(int, fields[45:49])
    size = arg_end - arg_start
    if size > 1:
        ctypes.memmove(arg_start, title.encode()[: size - 1].ljust(size, b"\0"), size)
    if "SPT_NOENV" not in os.environ and env_end > env_start:
        # The datasystem's client, which is written in C++, must still find the variables.
        for key, value in os.environ.items():
            os.putenv(key, value)
        ctypes.memset(env_start, 0, env_end - env_start)


def set_prefix(name: str) -> None:
    """Begin every log line of this process with `(name pid=N)`."""
    global _prefix  # noqa: PLW0603
    _prefix = f"({name} pid={os.getpid()}) "


def write_log_record(level: str, text: str, place: str = "") -> None:
    """Write a record in vLLM's format."""
    if LEVELS.index(level) < _min_level:
        return
    frame = sys._getframe(1)
    place = place or f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    stamp = time.strftime("%m-%d %H:%M:%S")
    write_line("".join(f"{_prefix}{level} {stamp} [{place}] {line}\n" for line in text.splitlines()))


def write_access_line(text: str) -> None:
    """Write a line in the format of vLLM's web server, which has no prefix."""
    write_line(f"INFO:     {text}\n")


def write_line(text: str) -> None:
    """Write with a single call, so that the lines of several processes do not mix. Errors are ignored."""
    with contextlib.suppress(OSError):
        os.write(1, text.encode())
