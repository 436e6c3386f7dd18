"""A fake Python interpreter whose KV helper does what a test wants."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.process.process_lab import gone

_SCRIPT = """#!{python} -S
import hashlib, json, os, sys, time
here = {here!r}
with open(here + "/pids", "a") as f:
    f.write(f"{{os.getpid()}}\\n")
with open(here + "/argv", "w") as f:
    f.write("\\n".join(sys.argv[1:]))
def answer(**values):
    print(json.dumps(values), flush=True)
{greeting}
for number, line in enumerate(sys.stdin):
    request = json.loads(line)
    open(here + "/asked", "w").close()
    {body}
"""


class FakeSdkPython:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.path = directory / "python"

    def write(self, body: str, greeting: str = "answer(hello=True)") -> str:
        """`body` handles each `request`. Return the interpreter's path."""
        indented = body.replace("\n", "\n    ")
        script = _SCRIPT.format(python=sys.executable, here=str(self.directory), greeting=greeting, body=indented)
        self.path.write_text(script)
        self.path.chmod(0o700)
        return str(self.path)

    @property
    def pids(self) -> list[int]:
        """Of all processes that it has started, in order."""
        path = self.directory / "pids"
        return [int(line) for line in path.read_text().split()] if path.exists() else []

    @property
    def was_asked(self) -> bool:
        return (self.directory / "asked").exists()

    @property
    def has_ended(self) -> bool:
        return all(gone(pid) for pid in self.pids)
