"""Run commands on a host, or in a container there."""

from __future__ import annotations

import glob
from collections.abc import Callable
from dataclasses import dataclass

from yrnode.deploy.agent import agent
from yrnode.deploy.ssh.connection import AgentConnection, get_last_line
from yrnode.deploy.ssh.wheels import PYTHONS
from yrnode.model.errors import CommandFailed
from yrnode.util.shipped import find_shipped

TIMEOUT_S = 600.0
UNIT = "yrnode.service"


class ProgramFailed(CommandFailed):
    """A program on the host has exited with an error. The connection works."""


@dataclass(frozen=True)
class Shell:
    """Runs commands on a host through its agent.

    With a `prefix` such as `docker exec NAME`, they run in a container.
    """

    connection: AgentConnection
    prefix: tuple[str, ...] = ()
    is_temporary: bool = False
    """Whether each command gets a new container, which has no NPUs."""

    def run(self, *argv: object, timeout_s: float = TIMEOUT_S, on_line: Callable[[str], None] | None = None) -> str:
        """Run a command, and return its stdout. Raises ProgramFailed if its exit code is not 0."""
        result = self.connection.call(agent.run, [*self.prefix, *argv], timeout_s, bool(on_line), on_line=on_line)
        return _require_success(argv[0], *result)

    def run_step(self, *argv: object, timeout_s: float = TIMEOUT_S) -> str:
        """Run a command to its end even if the connection ends, and return its stdout.

        The host stays locked until then.
        """
        return _require_success(argv[0], *self.connection.call(agent.run_step, [*self.prefix, *argv], timeout_s))

    def query(self, *argv: object) -> str | None:
        """Run a command, and return its stdout, or None if it fails."""
        try:
            return self.run(*argv)
        except ProgramFailed:
            return None

    def run_setup(self, script: str, *arguments: object) -> str:
        """Run a shell script that can call the functions of the .deb's and .rpm's setup (`common.sh`)."""
        functions = find_shipped("packaging/scripts/common.sh").read_text()
        text = f"pythons='{' '.join(PYTHONS)}'\n{functions}\nRETRY_HINT='or name one with --python'\n{script}"
        return self.run("sh", "-c", text, "sh", *arguments)

    def has_systemd(self) -> bool:
        return bool(self.list_existing("/run/systemd/system"))

    def list_existing(self, *paths: object) -> list[str]:
        """Return those of the paths that exist on the host itself, even if this shell leads into a container."""
        return list(self.connection.call(agent.find, *(glob.escape(str(path)) for path in paths)))


def _require_success(program: object, code: int, out: str, err: str) -> str:
    if code:
        raise ProgramFailed(get_last_line(err or out) or f"{program} exited with {code}")
    return out.strip()
