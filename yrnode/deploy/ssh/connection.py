"""One connection to the agent on a host, through the system's ssh."""

from __future__ import annotations

import contextlib
import functools
import getpass
import inspect
import json
import re
import shlex
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, cast

from yrnode.deploy.agent import agent
from yrnode.model.errors import CommandFailed

_EXIT_SSH = 255
_EXIT_NO_ROOT = 77
_SSH_OPTIONS = ("-T", "-oConnectTimeout=20", "-oServerAliveInterval=15")
_DOCKER_TRAILER = re.compile(r"\n((See|Run) '.* --help'|(Error: )?failed to \w+ container(s:| named) ).*$")
CLOSE_TIMEOUT_S = 10.0
HEARTBEATS_PER_LEASE = 20
_logins = threading.Semaphore(8)
"""Limits concurrent logins.

By default, the sshd of a jump host drops connections beyond ten that have not logged in.
"""


class AgentConnection:
    """Starts the agent (`agent/agent.py`) on a host, and calls its functions. Each failure is a CommandFailed.

    `target` is the destination for ssh, or empty for this machine. `python` is the interpreter to try first. With
    `outlasts_interrupt`, Ctrl-C does not end ssh, so that it can be passed on to the host.
    """

    def __init__(self, target: str, python: str, *, as_root: bool = True, outlasts_interrupt: bool = False) -> None:
        self._target = target
        self._python = python
        self._as_root = as_root
        self._outlasts_interrupt = outlasts_interrupt
        self._process: subprocess.Popen[bytes] | None = None
        self._closed = threading.Event()
        self._sending = threading.Lock()
        self._modules = {agent.__name__}
        self.lease_path = ""
        self.user = ""
        self.address = ""
        """The host's own IP address in the ssh connection."""

    def open(self) -> bool:
        """Connect without any prompt.

        Return False if ssh or sudo needs input, so `open_interactively` must follow.
        """
        try:
            with _logins:
                self._start("", "-oBatchMode=yes")
        except CommandFailed as e:
            if sys.stdin.isatty() and any(text in str(e) for text in ("Permission denied", "Host key", "sudo")):
                return False
            raise
        return True

    def open_interactively(self) -> None:
        try:
            self._start("")
        except CommandFailed:
            if self._process is None or self._process.returncode != _EXIT_NO_ROOT:
                raise
            self._start(_ask_password())

    def _start(self, password: str, *options: str) -> None:
        source = Path(agent.__file__)
        argv = ["sh", "-c", source.with_name("bootstrap.sh").read_text(), "sh", "root" if self._as_root else "user"]
        if self._target:
            argv = ["ssh", *_SSH_OPTIONS, *options, "--", self._target, shlex.join(argv)]
        if self._outlasts_interrupt:
            # In a session of its own, ssh could not ask for a password.
            argv = ["sh", "-c", 'trap "" INT; exec "$@"', "sh", *argv]
        if self._closed.is_set():
            raise CommandFailed("cancelled")
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115  open as long as the process
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._errors)
        self.user, ends = self._exchange(f"{self._python}\n{password}\n{json.dumps(source.read_text())}\n".encode())
        self.address = "".join(ends.split()[2:3])

    def call(
        self,
        function: Callable[..., object],
        *arguments: object,
        data: bytes = b"",
        on_line: Callable[[str], None] | None = None,
    ) -> Any:
        """Call a function of the agent, or of a module that extends it, and return its result.

        Unless `data` is empty, the function gets it as a further, last argument.
        """
        if function.__module__ not in self._modules:
            self.call(agent.load, inspect.getsource(sys.modules[function.__module__]))
            self._modules.add(function.__module__)
        request = json.dumps([function.__name__, arguments, len(data)], default=str)
        return self._exchange(f"{request}\n".encode(), data, on_line)

    def take_lease(self, stage: Path, lease_s: float = agent.LEASE_S) -> None:
        """Lock the host and create the stage. Both last until the connection is closed, or silent for `lease_s`."""
        self.lease_path = self.call(agent.open_stage, stage, lease_s)
        threading.Thread(target=self._send_heartbeats, args=[lease_s / HEARTBEATS_PER_LEASE], daemon=True).start()

    def renew_lease(self) -> None:
        """Renew the lock on the host with a request, and raise CommandFailed if it has expired.

        A heartbeat would not show that, and ssh notices a cut connection later than the agent does.
        """
        self.call(agent.get_python)

    def _send_heartbeats(self, period_s: float) -> None:
        # The pipe may be closed at any moment.
        with contextlib.suppress(OSError, ValueError):
            while not self._closed.wait(period_s):
                self._send(agent.HEARTBEAT)

    def _send(self, *parts: bytes) -> None:
        requests = cast("IO[bytes]", cast("subprocess.Popen[bytes]", self._process).stdin)
        with self._sending:
            requests.writelines(parts)
            requests.flush()

    def hand_over(self, script: Path) -> tuple[int, int]:
        """Let a script continue in the agent's place. Return the descriptors of its stdout and its stdin.

        The script must read before it writes, or its output could end up in the buffer of the agent's replies.
        """
        self.call(agent.hand_over, script.read_text())
        process = cast("subprocess.Popen[bytes]", self._process)
        requests, replies = cast("tuple[IO[bytes], IO[bytes]]", (process.stdin, process.stdout))
        return replies.fileno(), requests.fileno()

    def _exchange(self, request: bytes, data: bytes = b"", on_line: Callable[[str], None] | None = None) -> Any:
        process = cast("subprocess.Popen[bytes]", self._process)
        with contextlib.suppress(BrokenPipeError):
            self._send(request, data)
        for line in cast("IO[bytes]", process.stdout):
            if not line.endswith(b"\n"):
                # The connection has ended within a reply.
                break
            match json.loads(line[len(agent.PREFIX) :]) if line.startswith(agent.PREFIX.encode()) else None:
                case {"result": result}:
                    return result
                case {"error": error}:
                    raise CommandFailed(error)
                case {"line": text} if on_line:
                    on_line(text)
        raise CommandFailed(self._explain_exit(process.wait()))

    def _explain_exit(self, code: int) -> str:
        self._errors.seek(0)
        errors = self._errors.read().decode(errors="replace")
        reason = get_last_line(errors).rstrip(".") or f"the connection closed with exit code {code}"
        if code == _EXIT_NO_ROOT:
            return f"the SSH user is not root, and sudo fails: {reason}; log in as root, or as a user with sudo"
        if "IDENTIFICATION HAS CHANGED" in errors:
            return "its host key differs from that in known_hosts; find out why before you replace the entry"
        return f"{reason}; try: ssh {shlex.quote(self._target)}" if code == _EXIT_SSH else reason

    def abort(self) -> None:
        """Close the connection without waiting for the host, which may be dead."""
        if self._process:
            self._process.terminate()
        self.close()

    def close(self) -> None:
        """Close the connection, and wait until the agent has removed its temporary files."""
        self._closed.set()
        if self._process is None or self._process.stdin is None:
            return
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        try:
            self._process.wait(CLOSE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
        self._errors.close()


@functools.cache
def _ask_password() -> str:
    return getpass.getpass("password for sudo on the hosts: ")


def get_last_line(text: str) -> str:
    """Return the last line of a program's output, which usually has the cause of its failure.

    Docker's hint at its help and its list of failed containers are skipped, because they follow the cause.
    """
    return _DOCKER_TRAILER.sub("", text.strip()).strip().rpartition("\n")[2].strip()
