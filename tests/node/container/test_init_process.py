"""The init process with a small daemon, not as PID 1: as in a shell, or below the init of a container runtime."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import scale, wait_until
from yrnode.process import process_table

INIT = """
import sys
from yrnode.node.container import init_process
from yrnode.telemetry.log import configure_logging
init_process.ABORT_TIMEOUT_S = 1.0
init_process.MIN_DELAY_S = float(sys.argv[2])
configure_logging()
sys.exit(init_process.InitProcess([sys.executable, *sys.argv[3:]], float(sys.argv[1])).run())
"""
DAEMON = """
import faulthandler, os, signal, subprocess, sys, time
from yrnode.node.container.contract import BLOCKED_SIGNALS, unblock_signals
from yrnode.telemetry.systemd_notify import send_notification
def report(word):
    with open(sys.argv[1], "a") as f:
        f.write(f"{word} {os.getpid()}\\n")
def serve(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        send_notification(READY="1", WATCHDOG="1")
        time.sleep(0.05)
def stop(number, frame):
    report("stopped")
    os._exit(0)
report("started")
"""


class InitUnderTest:
    def __init__(self, where: Path) -> None:
        self.report_file, self.script, self.output = where / "reports", where / "daemon.py", where / "output"
        self.report_file.touch()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, text: str, watchdog_s: float = 60.0, first_pause_s: float = 0.2) -> None:
        self.script.write_text(DAEMON + text)
        figures = (str(watchdog_s), str(first_pause_s))
        argv = [sys.executable, "-c", INIT, *figures, str(self.script), str(self.report_file)]
        with open(self.output, "wb") as out:
            self.process = subprocess.Popen(argv, stdout=out, stderr=out, start_new_session=True)

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def reports(self, word: str) -> list[int]:
        return [int(line.split()[1]) for line in self.report_file.read_text().splitlines() if line.startswith(word)]

    def wait(self, what: str, condition: Callable[[], Any], seconds: float = 15) -> Any:
        return wait_until(condition, seconds, lambda: f"no {what}: {self.output.read_text()}")

    def send(self, number: int) -> None:
        os.kill(self.pid, number)

    def end(self) -> int:
        assert self.process is not None
        return self.process.wait(scale(20))

    def close(self) -> None:
        # While it is stopped, it cannot start another daemon.
        self.send(signal.SIGSTOP)
        # The daemon's children become its own when the daemon is killed.
        while left := [p for p in process_table.list_processes() if p.ppid == self.pid and p.state not in "ZX"]:
            for proc in left:
                os.kill(proc.pid, signal.SIGKILL)
        self.send(signal.SIGKILL)
        self.end()


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[InitUnderTest]:
    found = InitUnderTest(tmp_path)
    yield found
    if found.process is not None and found.process.poll() is None:
        found.close()


def test_the_exit_code_of_a_first_daemon_is_returned_without_a_restart(lab: InitUnderTest) -> None:
    lab.start("sys.exit(2)")
    assert lab.end() == 2
    assert len(lab.reports("started")) == 1


def test_a_program_that_cannot_be_started_gives_exit_code_127(tmp_path: Path) -> None:
    code = "from yrnode.node.container.init_process import InitProcess\n"
    code += "raise SystemExit(InitProcess(['/no/such']).run())"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=scale(20), check=False
    )
    assert (done.returncode, done.stderr) == (127, "yrnode: cannot start /no/such: No such file or directory\n")


def test_a_daemon_is_restarted_after_a_signal_and_after_an_error_once_it_has_served(lab: InitUnderTest) -> None:
    lab.start(
        """
count = len(open(sys.argv[1]).readlines())
if count == 1:
    os.kill(os.getpid(), signal.SIGKILL)
serve(0.2)
if count < 4:
    sys.exit(2)
sys.exit(0)
"""
    )
    assert lab.end() == 0
    assert len(lab.reports("started")) == 4
    text = lab.output.read_text()
    assert "was killed by SIGKILL; restarting it in 0.2 s" in text
    assert "exited with code 2; restarting it in 0.8 s" in text


def test_a_stop_request_is_kept_until_the_daemon_can_handle_it(lab: InitUnderTest) -> None:
    lab.start(
        """
time.sleep(0.5)
signal.signal(signal.SIGTERM, stop)
unblock_signals(*BLOCKED_SIGNALS)
serve(20)
"""
    )
    lab.wait("daemon", lambda: lab.reports("started"))
    lab.send(signal.SIGINT)
    assert lab.end() == 0
    assert lab.reports("stopped") == lab.reports("started")


def test_a_second_stop_request_is_not_forwarded(lab: InitUnderTest) -> None:
    """This daemon would be killed by a second SIGTERM, as yrnode while it exits."""
    lab.start(
        """
def stop(number, frame):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    report("stopped")
    serve(0.6)
    os._exit(0)
signal.signal(signal.SIGTERM, stop)
unblock_signals(*BLOCKED_SIGNALS)
serve(20)
"""
    )
    lab.wait("daemon", lambda: lab.reports("started"))
    lab.send(signal.SIGTERM)
    lab.wait("first word", lambda: lab.reports("stopped"))
    lab.send(signal.SIGTERM)
    lab.send(signal.SIGINT)
    assert lab.end() == 0
    assert len(lab.reports("started")) == 1


def test_a_stop_fails_after_several_daemons_were_killed(lab: InitUnderTest) -> None:
    lab.start(
        """
serve(0.2)
signal.signal(signal.SIGTERM, lambda number, frame: os.kill(os.getpid(), signal.SIGKILL))
report("serving")
unblock_signals(*BLOCKED_SIGNALS)
serve(20)
"""
    )
    lab.wait("daemon", lambda: lab.reports("serving"))
    lab.send(signal.SIGTERM)
    assert lab.end() == 1
    assert len(lab.reports("started")) == 6
    assert "stopping the components failed" in lab.output.read_text()


def test_a_stop_request_between_two_daemons_reaches_the_next_one(lab: InitUnderTest) -> None:
    lab.start(
        """
signal.signal(signal.SIGTERM, stop)
unblock_signals(*BLOCKED_SIGNALS)
serve(0.2)
os.kill(os.getpid(), signal.SIGKILL)
""",
        first_pause_s=30,
    )
    lab.wait("a long pause", lambda: "restarting it in 30.0 s" in lab.output.read_text())
    lab.send(signal.SIGTERM)
    assert lab.end() == 0
    assert len(lab.reports("started")) == 2
    assert lab.reports("stopped") == lab.reports("started")[-1:]


def test_a_silent_daemon_is_aborted_and_then_killed(lab: InitUnderTest) -> None:
    """The first daemon logs where it hangs. The second ignores SIGABRT. The third one works."""
    lab.start(
        """
faulthandler.enable()
count = len(open(sys.argv[1]).readlines())
def hangs():
    time.sleep(30)
serve(0.2)
if count == 1:
    hangs()
if count == 2:
    signal.signal(signal.SIGABRT, signal.SIG_IGN)
    hangs()
serve(2.5)
sys.exit(0)
""",
        watchdog_s=2.0,
    )
    assert lab.end() == 0
    text = lab.output.read_text()
    assert len(lab.reports("started")) == 3
    assert "in hangs" in text
    assert "was killed by SIGABRT" in text
    assert "was killed by SIGKILL" in text


def test_a_stopped_daemon_ends_after_sigabrt(lab: InitUnderTest) -> None:
    lab.start("serve(0.2); report('serving'); serve(60)", watchdog_s=1.0)
    (first,) = lab.wait("daemon", lambda: lab.reports("serving"))
    os.kill(first, signal.SIGSTOP)
    lab.wait("another", lambda: len(lab.reports("started")) == 2)
    assert "SIGABRT" in lab.output.read_text()
    assert "SIGKILL" not in lab.output.read_text()


def test_a_paused_container_is_not_a_hanging_daemon(lab: InitUnderTest) -> None:
    """When a container or its host is paused, the daemon cannot run either."""
    lab.start("serve(0.2); report('serving'); serve(60)", watchdog_s=3.0)
    (daemon,) = lab.wait("daemon", lambda: lab.reports("serving"))
    os.kill(daemon, signal.SIGSTOP)
    # Until the init process has read the previous messages.
    time.sleep(1)
    lab.send(signal.SIGSTOP)
    time.sleep(3.5)
    lab.send(signal.SIGCONT)
    time.sleep(0.4)
    os.kill(daemon, signal.SIGCONT)
    time.sleep(1.5)
    assert lab.reports("started") == [daemon]
    assert lab.output.read_text() == ""


def test_watchdog_messages_of_other_processes_are_ignored(lab: InitUnderTest) -> None:
    """If the container uses the host's network, every process can send to the socket."""
    lab.start(
        """
code = "import time\\nfrom yrnode.telemetry.systemd_notify import send_notification\\n"
code += "for _ in range(300): send_notification(WATCHDOG='1'); time.sleep(0.1)"
serve(0.2)
stranger = subprocess.Popen([sys.executable, "-c", code])
report("stranger")
time.sleep(30)
""",
        watchdog_s=1.0,
    )
    lab.wait("the stranger", lambda: lab.reports("stranger"))
    lab.wait("its end", lambda: "was killed by SIGABRT" in lab.output.read_text())


def test_sigusr1_restarts_the_daemon_without_delay(lab: InitUnderTest) -> None:
    lab.start(
        """
from yrnode.node.container.contract import EXIT_DETACHED
signal.signal(signal.SIGTERM, stop)
signal.signal(signal.SIGUSR1, lambda number, frame: os._exit(EXIT_DETACHED))
signal.signal(signal.SIGHUP, lambda number, frame: report("hup"))
unblock_signals(*BLOCKED_SIGNALS)
report("serving")
serve(60)
""",
        first_pause_s=30,
    )
    lab.wait("daemon", lambda: lab.reports("serving"))
    for count in range(2, 6):
        lab.send(signal.SIGUSR1)
        lab.wait("another", lambda count=count: len(lab.reports("serving")) == count)
    lab.send(signal.SIGHUP)
    lab.wait("hangup", lambda: lab.reports("hup"))
    lab.send(signal.SIGTERM)
    assert lab.end() == 0


def test_orphans_are_reaped(lab: InitUnderTest) -> None:
    lab.start(
        """
for _ in range(600):
    pid = os.fork()
    if pid == 0:
        if os.fork() == 0:
            os._exit(3)
        os._exit(0)
    os.waitpid(pid, 0)
report("all")
serve(60)
"""
    )
    lab.wait("all", lambda: lab.reports("all"), 60)
    lab.wait(
        "no zombie", lambda: not [p for p in process_table.list_processes() if p.ppid == lab.pid and p.state == "Z"]
    )
    assert lab.process is not None
    assert lab.process.poll() is None
    assert len(lab.reports("started")) == 1
