"""Only one yrnode runs a node."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.attacker import AS_ATTACKER, needs_root, open_directory
from yrnode.model.errors import UsageError
from yrnode.process import lock
from yrnode.process.lock import lock_node


def test_a_second_yrnode_is_rejected_with_the_pid_of_the_first(tmp_path: Path) -> None:
    state = tmp_path / "new/state"
    before = len(os.listdir("/proc/self/fd"))
    with lock_node(state):
        with pytest.raises(UsageError, match=rf"another yrnode \(pid {os.getpid()}\) runs this node from {state}"):
            lock_node(state)
        assert len(os.listdir("/proc/self/fd")) == before + 1
    with lock_node(state):
        assert (state / "yrnode.lock").read_text() == f"{os.getpid()}\n"
    assert len(os.listdir("/proc/self/fd")) == before


def test_checking_the_lock_does_not_reject_a_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "LOCK_TIMEOUT_S", 30.0)
    (tmp_path / lock.LOCK_FILE).touch()
    fd = os.open(tmp_path / lock.LOCK_FILE, os.O_RDONLY)
    fcntl.flock(fd, fcntl.LOCK_SH)
    looking = threading.Timer(0.05, os.close, [fd])
    looking.start()
    with lock_node(tmp_path):
        assert lock.is_node_locked(tmp_path)
    looking.join()


@needs_root
def test_another_user_cannot_keep_yrnode_from_starting() -> None:
    with open_directory() as state:
        with lock_node(state):
            pass
        path = state / lock.LOCK_FILE
        attack = subprocess.run(
            [*AS_ATTACKER, "flock", "-n", path, "true"], capture_output=True, text=True, check=False
        )
        assert attack.returncode != 0
        assert "Permission denied" in attack.stderr


HOLD = """
import sys
from pathlib import Path
from yrnode.process.lock import lock_node
lock = lock_node(Path(sys.argv[1]))
print("held", flush=True)
sys.stdin.read()
"""


def test_the_lock_of_a_killed_yrnode_is_free(tmp_path: Path) -> None:
    child = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    with child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"held\n"
        with pytest.raises(UsageError, match=f"pid {child.pid}"):
            lock_node(tmp_path)
        child.kill()
        child.wait()
        with lock_node(tmp_path):
            pass


def test_child_processes_do_not_keep_the_lock(spawn, tmp_path: Path) -> None:
    with lock_node(tmp_path):
        spawn(["sleep", "60"], close_fds=False)
    with lock_node(tmp_path):
        pass
