"""Commands that are terminated, or lose their terminal."""

import asyncio
import os
import signal
import subprocess
import sys

import pytest

from tests.cli.command_line import follow_process
from tests.support.cluster_file import REMOTE_CLUSTER
from tests.support.waiting import scale

pytestmark = pytest.mark.usefixtures("forked_programs")

SIGNAL_SENDER = """\
#!/bin/sh
[ -z "$(ls -A "$TMPDIR")" ] || kill -{number:d} $PPID
cat >/dev/null
"""
"""A program that sends a signal to its caller, once that has temporary files."""
SCRIPT = """\
import threading
from signal import *
from yrnode.cli import exit_signals

signal(SIGHUP, SIG_DFL)
{before}
with exit_signals.exit_on_signals():
    try:
        raise_signal(SIGHUP)
    finally:
        {cleanup}
        print("clean")
"""
SIGNAL_IN_WRITE = """\
import os, signal, stat, sys
from yrnode.cli.main import main

os.fsync = lambda fd: stat.S_ISREG(os.fstat(fd).st_mode) and signal.raise_signal(signal.SIGTERM)
main(sys.argv[1:])
"""
SIGNAL_IN_CALLBACK = """\
import signal, sys
from typing import Annotated
from pydantic import PlainSerializer, TypeAdapter
from yrnode.cli import collect, main

signal.signal(signal.SIGINT, signal.default_int_handler)
adapter = TypeAdapter(Annotated[int, PlainSerializer(lambda value: {action})])
collect.locate_daemon = lambda *args, **options: adapter.dump_python(1)
sys.exit(main.main(["collect"]))
"""
SIGNAL_IN_WORKER = """\
import signal, threading, types
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.deploy.hosts.fleet import run_on_all

closed = threading.Event()

def work(host):
    closed.wait(0.2)  # lets the main thread begin its wait
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    closed.wait()

with exit_on_signals():
    try:
        run_on_all([types.SimpleNamespace(name="a")], work)
    finally:
        closed.set()
"""


@pytest.mark.parametrize(
    ("before", "cleanup", "outcome"),
    [
        pytest.param("", "raise_signal(SIGHUP); raise_signal(SIGTERM)", (129, "clean\n"), id="further signals"),
        pytest.param("signal(SIGHUP, SIG_IGN)", "", (0, "clean\n"), id="nohup"),
        pytest.param("exit_signals.CLEANUP_TIMEOUT_S = 0.1", "threading.Event().wait()", (129, ""), id="it hangs"),
    ],
)
def test_the_cleanup_after_a_hangup(before, cleanup, outcome):
    argv = [sys.executable, "-c", SCRIPT.format(before=before, cleanup=cleanup)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(30), check=False)
    assert (done.returncode, done.stdout, done.stderr) == (*outcome, "")


@pytest.mark.parametrize(
    ("command", "number"),
    [
        ("deploy cluster.yaml", signal.SIGHUP),
        ("init --hosts npu1 --model /models/m --config new.yaml", signal.SIGTERM),
        ("check --all --trial --config cluster.yaml", signal.SIGTERM),
        ("collect --all --trial --config cluster.yaml tmp", signal.SIGHUP),
    ],
)
async def test_a_terminated_command_leaves_no_temporary_file(tmp_path, command, number):
    (tmp_path / "cluster.yaml").write_text(REMOTE_CLUSTER)
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    (tmp_path / "ssh").write_text(SIGNAL_SENDER.format(number=number))
    (tmp_path / "ssh").chmod(0o755)
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "TMPDIR": str(temporary)}
    async with follow_process(*command.split(), env=env, cwd=tmp_path) as process:
        _, errors = await asyncio.wait_for(process.communicate(), scale(60))
    assert os.listdir(temporary) == []
    assert (process.returncode, errors) == (128 + number, b"")


def test_terminated_certs_leaves_no_half_written_key(tmp_path):
    (tmp_path / "cluster.yaml").write_text(REMOTE_CLUSTER)
    argv = [sys.executable, "-c", SIGNAL_IN_WRITE, "certs", "--config", str(tmp_path / "cluster.yaml")]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(60), check=False)
    assert (done.returncode, done.stderr) == (128 + signal.SIGTERM, "")
    assert os.listdir(tmp_path / "ca") == []


@pytest.mark.parametrize(
    ("action", "code"),
    [("signal.raise_signal(signal.SIGINT)", 130), ("signal.raise_signal(signal.SIGTERM)", 143), ("1 / 0", 1)],
)
def test_a_signal_in_a_callback_of_a_library_is_no_error(action, code):
    argv = [sys.executable, "-c", SIGNAL_IN_CALLBACK.format(action=action)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(60), check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (code, code == 1), done.stderr


def test_a_signal_to_a_worker_thread_ends_the_wait_for_the_hosts():
    argv = [sys.executable, "-c", SIGNAL_IN_WORKER]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(30), check=False)
    assert (done.returncode, done.stderr) == (128 + signal.SIGTERM, "")
