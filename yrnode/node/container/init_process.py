"""The first process of a container: starts the daemon, restarts it if it exits or hangs, forwards signals, reaps
orphans.

Components are children of the daemon. When it exits, they become children of this process and keep running, and the
next daemon adopts them. If this process is PID 1, its end kills everything in the container, so it does as little as
possible.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NoReturn

from yrnode.node.container.contract import BLOCKED_SIGNALS, EXIT_DETACHED, INIT_PID_VARIABLE
from yrnode.process.exit import ProcessExit
from yrnode.process.subreaper import become_subreaper

log = logging.getLogger("yrnode.init")

WATCHDOG_S = 30.0
START_TIMEOUT_S = 180.0
"""The time until the daemon must supervise components. Before that, it sources scripts and checks the host."""
ABORT_TIMEOUT_S = 10.0
"""After SIGABRT the daemon logs where it hung."""
_MIN_POLL_S = 0.001
_MAX_POLL_S = 1.0
_MAX_REAPED = 256
"""The limit for one pass, so that many orphans do not delay the handling of signals."""
_SYSTEMD_VARIABLES = ("INVOCATION_ID", "SYSTEMD_EXEC_PID", "WATCHDOG_PID")
"""Set by a systemd that started this process. They are not valid for the daemon."""
MIN_DELAY_S = 0.2
MAX_DELAY_S = 30.0
STABLE_RUNTIME_S = 60.0
"""After a daemon has run for this long, its exit counts as the first failure again."""
MAX_SHUTDOWN_DELAY_S = 1.0
SHUTDOWN_RESTART_LIMIT = 5
_MAX_MESSAGE_BYTES = 4096
_MAX_MESSAGES = 100
"""The limit for one call: a sender that never pauses must not keep the init process busy."""
_CREDENTIALS = struct.Struct("3i")


@dataclass
class _Daemon:
    """The running daemon, as the watchdog sees it."""

    pid: int
    started_at: float
    timeout_s: float | None = START_TIMEOUT_S
    """How long it may be silent. None if nothing is left to do."""
    silent_s: float = 0.0
    """The time since its last WATCHDOG=1."""
    watchdog_signal: signal.Signals | None = None
    """Sent because it was silent for too long."""
    stop_requested: bool = False


class InitProcess:
    """Runs the daemon as its child, and restarts it.

    `argv`: the command line of the daemon, with an absolute path. `watchdog_s`: how long its main loop may hang.
    """

    def __init__(self, argv: Sequence[str], watchdog_s: float = WATCHDOG_S) -> None:
        self._argv = list(argv)
        self._watchdog_s = watchdog_s
        self._poll_s = min(_MAX_POLL_S, watchdog_s / 4)
        self._daemon: _Daemon | None = None
        self._exit_code: int | None = None
        self._start_at = 0.0
        self._checked_at = 0.0
        self._served = False
        self._stopping = False
        self._failures = 0

    def run(self) -> int:
        """Returns the exit code: 0 after a regular shutdown, or that of a first daemon that refused to start."""
        signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED_SIGNALS)
        try:
            become_subreaper()
        except OSError as e:
            log.warning("cannot adopt orphaned processes: %s", e)
        self._notify_socket = _NotifySocket()
        self._checked_at = time.monotonic()
        while self._exit_code is None:
            try:
                self._run_once()
            except Exception:
                # Exiting would end all components.
                log.exception("internal error of the init process")
                time.sleep(_MAX_POLL_S)
        self._notify_socket.close()
        return self._exit_code

    def _run_once(self) -> None:
        now = time.monotonic()
        if self._daemon is None and now >= self._start_at:
            self._start_daemon(now)
        wait_s = self._poll_s if self._daemon is not None else min(self._poll_s, self._start_at - now)
        # Not sigtimedwait: after SIGSTOP and SIGCONT, Python's function returns a signal that was never sent.
        signal.setitimer(signal.ITIMER_REAL, max(wait_s, _MIN_POLL_S))
        self._handle_signal(signal.sigwaitinfo(BLOCKED_SIGNALS).si_signo)
        self._check_watchdog()
        self._reap_children()

    def _start_daemon(self, now: float) -> None:
        try:
            pid = os.fork()
        except OSError as e:
            self._failures += 1
            delay_s = max(_MAX_POLL_S, compute_restart_delay(self._failures))
            self._start_at = now + delay_s
            log.error("cannot start yrnode: %s; next attempt in %.1f s", e.strerror, delay_s)
            return
        if pid == 0:
            self._become_daemon()
        self._daemon = _Daemon(pid, now)
        if self._stopping:
            self._request_stop()

    def _become_daemon(self) -> NoReturn:
        """Execute the daemon in the forked child.

        In a session of its own it does not get Ctrl-C from the terminal, which this process forwards.
        """
        try:
            os.setsid()
            inherited = {name: value for name, value in os.environ.items() if name not in _SYSTEMD_VARIABLES}
            own = {
                INIT_PID_VARIABLE: str(os.getppid()),
                "NOTIFY_SOCKET": self._notify_socket.address,
                "WATCHDOG_USEC": str(int(self._watchdog_s * 1e6)),
            }
            os.execve(self._argv[0], self._argv, {**inherited, **own})  # noqa: S606  no shell is wanted
        except OSError as e:
            with contextlib.suppress(OSError):
                os.write(2, f"yrnode: cannot start {self._argv[0]}: {e.strerror}\n".encode())
        finally:
            os._exit(127)

    def _handle_signal(self, number: int) -> None:
        if number in (signal.SIGTERM, signal.SIGINT):
            if not self._stopping:
                log.info("%s: stopping all components", signal.Signals(number).name)
                self._stopping = True
                self._failures = 0
                self._start_at = 0.0
            self._request_stop()
        elif number in (signal.SIGHUP, signal.SIGUSR1):
            self._send_signal(number)

    def _request_stop(self) -> None:
        """Send SIGTERM once to each daemon: a second one could kill it while it exits."""
        if self._daemon is not None and not self._daemon.stop_requested:
            self._daemon.stop_requested = True
            self._send_signal(signal.SIGTERM)

    def _send_signal(self, number: int) -> None:
        # Only this process reaps the daemon, so the pid cannot be reused.
        if self._daemon is not None:
            os.kill(self._daemon.pid, number)

    def _check_watchdog(self) -> None:
        """Abort a daemon that hangs. Only time counts in which this process ran: a paused container pauses both."""
        now = time.monotonic()
        elapsed_s = min(now - self._checked_at, self._poll_s)
        self._checked_at = now
        daemon = self._daemon
        if daemon is None:
            return
        messages = self._notify_socket.read_messages(daemon.pid)
        self._served = self._served or "READY=1" in messages
        daemon.silent_s += elapsed_s
        if daemon.watchdog_signal is None:
            if "READY=1" in messages:
                daemon.timeout_s = self._watchdog_s
            if "WATCHDOG=1" in messages:
                daemon.silent_s = 0.0
        if daemon.timeout_s is None or daemon.silent_s <= daemon.timeout_s:
            return
        number = signal.SIGKILL
        timeout_s = None
        if daemon.watchdog_signal is None:
            number = signal.SIGABRT
            timeout_s = ABORT_TIMEOUT_S
        log.error("yrnode (pid %d) hangs for %.0f s; sending %s", daemon.pid, daemon.silent_s, number.name)
        daemon.watchdog_signal = number
        daemon.timeout_s = timeout_s
        daemon.silent_s = 0.0
        self._send_signal(number)
        # A stopped process handles SIGABRT only after SIGCONT.
        self._send_signal(signal.SIGCONT)

    def _reap_children(self) -> None:
        for _ in range(_MAX_REAPED):
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if self._daemon is not None and pid == self._daemon.pid:
                daemon = self._daemon
                self._daemon = None
                self._handle_daemon_exit(daemon, os.waitstatus_to_exitcode(status))

    def _handle_daemon_exit(self, daemon: _Daemon, code: int) -> None:
        """Schedule a restart of the daemon, or decide to exit.

        `code`: the exit code, or the negative number of a signal.
        """
        now = time.monotonic()
        if code == EXIT_DETACHED or now - daemon.started_at >= STABLE_RUNTIME_S:
            self._failures = 0
        if code != EXIT_DETACHED:
            self._failures += 1
        exit_code = code if code >= 0 else None
        self._exit_code = decide_exit_code(exit_code, self._served, self._stopping, self._failures)
        if self._exit_code is not None:
            if self._stopping and self._exit_code:
                log.error("stopping the components failed; those that still run are killed with the container")
            return
        delay_s = compute_restart_delay(self._failures, self._stopping)
        self._start_at = now + delay_s
        if code != EXIT_DETACHED:
            reason = ProcessExit(code=code) if code >= 0 else ProcessExit(signal=-code)
            text = "yrnode (pid %d) %s; restarting it in %.1f s, components keep running"
            log.warning(text, daemon.pid, reason, delay_s)


def decide_exit_code(code: int | None, served: bool, stopping: bool, failures: int) -> int | None:
    """Return the exit code of the init process after that of the daemon, or None if another daemon follows.

    `code`: the daemon's exit code, None after a signal. `served`: a daemon has supervised components before.
    `stopping`: the container is to stop. `failures`: consecutive unexpected exits, with this one.

    If the first daemon refuses to start, for example because of an error in the cluster file, the container ends with
    its exit code. Once components may run, there is always another daemon: neither a later error in the file nor a
    full disk is a reason to end the engines.
    """
    if code == 0:
        return 0
    if code is not None and code != EXIT_DETACHED and not served:
        return code
    return 1 if stopping and failures > SHUTDOWN_RESTART_LIMIT else None


def compute_restart_delay(failures: int, stopping: bool = False) -> float:
    """Return the delay before the daemon restarts: 0 without a failure, then doubled with each one up to a limit."""
    limit_s = MAX_SHUTDOWN_DELAY_S if stopping else MAX_DELAY_S
    return float(min(limit_s, MIN_DELAY_S * 2 ** (min(failures, 20) - 1))) if failures > 0 else 0.0


class _NotifySocket:
    """Receives what the daemon would send to systemd, such as READY=1 and WATCHDOG=1 (see sd_notify(3)).

    It is a datagram socket in the abstract namespace, which needs no directory and ends with its process.

    If the container uses the host's network, any process of the host can send to it. The kernel adds the sender's pid
    to each message, so only the daemon's are read.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        # The kernel chooses a free name.
        self._socket.bind("")

    @property
    def address(self) -> str:
        """The value of NOTIFY_SOCKET."""
        name: bytes = self._socket.getsockname()
        return "@" + name[1:].decode("ascii")

    def read_messages(self, pid: int) -> set[str]:
        """Return the lines that this process has sent since the last call, such as `{"WATCHDOG=1"}`.

        Does not wait.
        """
        lines: set[str] = set()
        for _ in range(_MAX_MESSAGES):
            try:
                data, ancillary, _, _ = self._socket.recvmsg(_MAX_MESSAGE_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
            except OSError:
                break
            for level, kind, credentials in ancillary:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS):
                    with contextlib.suppress(struct.error):
                        if _CREDENTIALS.unpack(credentials)[0] == pid:
                            lines.update(data.decode("utf-8", "replace").split("\n"))
        return lines

    def close(self) -> None:
        self._socket.close()
