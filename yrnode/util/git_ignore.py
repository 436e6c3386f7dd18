"""Keep secrets out of git, also if their directory becomes a repository only later."""

from collections.abc import Iterable
from pathlib import Path

IGNORE_FILE = ".gitignore"


def ignore_in_git(directory: Path, patterns: Iterable[str]) -> None:
    """Add the patterns that the directory's ignore file lacks. The call blocks, and may raise OSError."""
    path = directory / IGNORE_FILE
    content = path.read_bytes() if path.exists() else b""
    if missing := [line for line in map(str.encode, patterns) if line not in content.splitlines()]:
        separator = b"\n" if content and not content.endswith(b"\n") else b""
        with path.open("ab") as file:
            file.write(separator + b"\n".join(missing) + b"\n")
        if not content:
            # Whatever the umask, another user must not be able to remove a pattern.
            path.chmod(0o644)
