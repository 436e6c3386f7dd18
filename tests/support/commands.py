"""Run a command of yrnode in this process. A new interpreter needs most of a second for its imports."""

import contextlib
import io
import subprocess
from unittest.mock import patch

from yrnode.cli.main import main


def call_yrnode(*args: object) -> subprocess.CompletedProcess[str]:
    """Not for `collect`, which lowers the priority of its process, and for `run` only if that is refused."""
    argv = [str(arg) for arg in args]
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err), patch("sys.stdin", io.StringIO()):
        code = main(argv)
    return subprocess.CompletedProcess(argv, code, out.getvalue(), err.getvalue())
