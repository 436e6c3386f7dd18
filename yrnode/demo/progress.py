"""Show on standard error that a long step advances."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from yrnode.model.text import sanitize_text

TERMINAL_PERIOD_S = 0.5
LOG_PERIOD_S = 15.0
_CLEAR_LINE = "\r\x1b[K"
_print = partial(print, flush=True)


@contextlib.contextmanager
def show_progress(title: str, describe: Callable[[], str]) -> Iterator[None]:
    """Print the title, and while the block runs, its time and state. A terminal gets one line that changes."""
    started_at = time.monotonic()
    is_terminal = sys.stderr.isatty()
    done = threading.Event()

    def report() -> None:
        while not done.wait(TERMINAL_PERIOD_S if is_terminal else LOG_PERIOD_S):
            line = sanitize_text(f"  {time.monotonic() - started_at:.0f} s: {describe()}")
            if is_terminal:
                _print(_CLEAR_LINE + line[: shutil.get_terminal_size().columns - 1], end="", file=sys.stderr)
            else:
                _print(line, file=sys.stderr)

    _print(f"yrnode demo: {title}", file=sys.stderr)
    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        done.set()
        reporter.join()
        if is_terminal:
            _print(_CLEAR_LINE, end="", file=sys.stderr)


def run_quietly(argv: Sequence[str]) -> tuple[int, list[str]]:
    """Run a command, and return its exit code and the lines that it has printed on either output."""
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as child:
            try:
                code = child.wait()
            finally:
                # After an interruption, it may still remove its temporary files.
                child.terminate()
                child.wait()
        output.seek(0)
        return code, [line.strip() for line in output if line.strip()]
