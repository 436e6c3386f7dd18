"""Start a process whose stderr is read by systemd's journal."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.waiting import scale


@pytest.fixture
def run_in_journal():
    """Runs a script with arguments, and returns what it writes to a stderr that the journal reads."""

    def run(script: str, *args: str) -> list[str]:
        read, write = os.pipe()
        status = os.fstat(write)
        env = {**os.environ, "JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        try:
            subprocess.run(
                [sys.executable, "-c", script, *args], stderr=write, env=env, timeout=scale(20), check=True
            )
        finally:
            os.close(write)
        with os.fdopen(read, "rb") as f:
            return f.read().decode().splitlines()

    return run
