"""Processes are signalled on every build of Python and every kernel."""

import ctypes
import errno
import os
import re
import signal
import subprocess

import pytest

from tests.support.pages import ROOT
from tests.support.python_builds import remove_pidfd_functions
from tests.support.waiting import scale
from yrnode.process import pidfd, process_table
from yrnode.process.stalled_connections import end_stalled_connections
from yrnode.process.termination import signal_processes


@pytest.fixture
def child(monkeypatch):
    remove_pidfd_functions(monkeypatch)
    with subprocess.Popen(["sleep", "60"], stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


def refuse_system_calls(monkeypatch, numbers, error):
    real = pidfd._LIBC.syscall

    def syscall(number, *arguments):
        if number.value not in numbers:
            return real(number, *arguments)
        ctypes.set_errno(error)
        return -1

    monkeypatch.setattr(pidfd._LIBC, "syscall", syscall)


def test_a_python_without_the_functions_still_uses_the_kernel(child, monkeypatch):
    with monkeypatch.context() as patch, open(pidfd.open_pidfd(child.pid), "rb") as process:
        patch.delattr(os, "kill")
        with open(pidfd.copy_descriptor(process.fileno(), 0), "rb") as copy:
            assert os.path.sameopenfile(copy.fileno(), child.stdin.fileno())
        pidfd.send_signal(child.pid, process.fileno(), signal.SIGTERM)
        assert child.wait(scale(10)) == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            pidfd.send_signal(child.pid, process.fileno(), signal.SIGTERM)


@pytest.mark.parametrize(
    ("refused", "error"), [({424, 434, 438}, errno.ENOSYS), ({424, 434, 438}, errno.EPERM), ({424, 438}, errno.EPERM)]
)
def test_an_old_kernel_or_a_filter_prevents_no_signal(child, monkeypatch, refused, error):
    refuse_system_calls(monkeypatch, refused, error)
    process = process_table.read_process(child.pid)
    assert end_stalled_connections(process) == 0
    assert signal_processes([process], signal.SIGKILL) == 1
    assert child.wait(scale(10)) == -signal.SIGKILL


def test_no_other_file_uses_a_function_that_some_builds_lack():
    optional = re.compile(r"\b(os|signal)\.(\w*pidfd\w*|memfd_create|copy_file_range|eventfd|splice)\b", re.I)
    files = [file for top in ("yrnode", "tests", "bench", "docs") for file in (ROOT / top).rglob("*.py")]
    assert {file.name for file in files if optional.search(file.read_text())} == {"pidfd.py", "python_builds.py"}
