"""The package scripts ignore processes of other users, even if their command line looks like yrnode's."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.waiting import scale

COMMON = Path(__file__).resolve().parents[2] / "packaging/scripts/common.sh"
NOBODY = ("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups", "--no-new-privs")
WAIT = "import time; print(flush=True); time.sleep(60)"

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="acts as another user")


@pytest.fixture
def started(tmp_path: Path) -> Iterator[dict[str, int]]:
    """Start processes with the command line of a daemon. Yield their pids by description."""
    words = [f"{tmp_path}/venvs/z/bin/yrnode", "run", "x"]
    python = os.path.realpath(sys.executable)
    argv = {
        "root's": [python, "-I", "-c", WAIT, *words],
        "no Python": ["sh", "-c", "echo; read x", *words],
        "another user's": [*NOBODY, "/usr/bin/python3", "-I", "-c", WAIT, *words],
    }
    running = {
        name: subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for name, line in argv.items()
    }
    try:
        for child in running.values():
            assert child.stdout is not None
            assert child.stdout.readline() == b"\n"
        yield {name: child.pid for name, child in running.items()}
    finally:
        for child in running.values():
            child.kill()
            child.communicate()


def test_another_user_cannot_block_the_removal(started: dict[str, int], tmp_path: Path) -> None:
    script = f". {COMMON}; root={tmp_path}; daemons"
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=scale(20), check=True)
    assert done.stdout.split() == [str(started["root's"])]
