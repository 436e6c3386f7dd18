"""Find the line of vLLM's output that explains why it has exited.

A failing engine writes its input, a headline, a traceback and only then its exception. After that, each process that
depends on it fails with an exception of its own.
"""

from __future__ import annotations

import itertools
import re
import signal

from yrnode.model.limits import truncate_text
from yrnode.process.exit import ProcessExit

_HEADLINE = re.compile(r"(EngineCore|WorkerProc) (encountered a fatal error|failed|hit an exception)")
_EXCEPTION = re.compile(r"pid=(\d+)\)\S* \S*ERROR[^\]]{0,60}\[([^\[\]]{1,200})\]\S* [\w.]*(?:Error|Exception)(?::|$)")
"""Captures the process and the place in vLLM's source, which all lines of one log record share."""
_UNCAUGHT = re.compile(r"(\S+ pid=\S+ )?[\w.]*(?:Error|Exception)(?::|$)")
_CHILD_DIED = re.compile(r"died unexpectedly|EngineDeadError|Executor failed|(core|WorkerProc) initialization failed")


def find_root_cause(messages: list[str], process_exit: ProcessExit) -> str:
    """The error of the argument parser, else the first exception or error of a named process, else the last error."""
    # The input may contain any text.
    messages = [line for line in _skip_start(messages) if "dump_input.py" not in line]
    if process_exit.signal in (signal.SIGKILL, signal.SIGTERM):
        # No error has caused the exit, unless an engine had already failed.
        messages = _skip_to_headline(messages)
    rejections = (line for line in messages if re.match(r"(\S+ pid=\S+ )?vllm[\w ]*: error: ", line))
    fatal = _skip_to_headline(messages) or messages
    uncaught = [line for line in messages if _UNCAUGHT.match(line) and names_own_error(line)]
    named = (line for line in fatal if "ERROR" in line and "pid=" in line)
    # Warnings may mention errors too. The last message of a killed process does not explain its exit.
    errors = [line for line in messages if "Error" in line and "WARNING" not in line]
    last = messages[-1:] if process_exit.code is not None else []
    logged = _list_first_exception_chain(fatal)
    return next(itertools.chain(rejections, logged[-1:], uncaught[-1:], named, errors[-1:], last), "")


def find_fatal_exception(messages: list[str]) -> str:
    """The exception that has ended an engine process, without the prefix of its line. Empty if it wrote none."""
    chain = _list_first_exception_chain(_skip_to_headline(messages))
    return truncate_text(chain[-1].partition("]")[2].partition(" ")[2]) if chain else ""


def names_own_error(line: str) -> bool:
    """Whether the line names an exception other than the death of a child process."""
    return re.search(r"(Error|Exception)\b", line) is not None and not _CHILD_DIED.search(line)


def _skip_start(messages: list[str]) -> list[str]:
    """A server that has started has survived the errors of its start."""
    return list(itertools.dropwhile(lambda line: "Application startup complete" not in line, messages)) or messages


def _skip_to_headline(messages: list[str]) -> list[str]:
    """The engine has survived the errors before it."""
    return list(itertools.dropwhile(lambda line: not _HEADLINE.search(line), messages))


def _list_first_exception_chain(messages: list[str]) -> list[str]:
    """The exceptions of the first traceback. All but the last one were caught."""
    exceptions = [match for line in messages if (match := _EXCEPTION.search(line))]
    return [match.string for match in exceptions if match.groups() == exceptions[0].groups()]
