"""Keep secrets out of git, also if their directory becomes a repository only later."""

from pathlib import Path

IGNORE_FILE = ".gitignore"


def ignore_in_git(directory: Path, pattern: str) -> None:
    """Add a pattern to the directory's ignore file, unless that has it. The call blocks, and may raise OSError."""
    path = directory / IGNORE_FILE
    content = path.read_bytes() if path.exists() else b""
    if pattern.encode() not in content.splitlines():
        separator = b"\n" if content and not content.endswith(b"\n") else b""
        with path.open("ab") as file:
            file.write(separator + pattern.encode() + b"\n")
        if not content:
            # Whatever the umask, another user must not be able to remove the pattern.
            path.chmod(0o644)
