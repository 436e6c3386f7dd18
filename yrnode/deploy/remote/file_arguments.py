"""The files that a forwarded command reads or writes. At the far end, they are in a temporary directory.

A host with a container runs this with Python 3.7 or later, and so cannot use the parsers of the commands.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import IO

from yrnode.deploy.remote.runner import OUTPUT_DIR, encode_bytes
from yrnode.model.errors import CommandFailed, UsageError

CONFIG_DIR = "/etc/yrnode/"
"""The directory whose files are not sent, because a container mounts that of its host."""
MAX_SENT_BYTES = 16 * 1024**2
"""The most bytes that are sent of one file.

It is more than a cluster file may have, so the command reports the limit.
"""
MAX_BACKUP_BYTES = 1024**3
"""The size limit of a backup, also after its decompression."""
COMMANDS_WITH_PATH = ("apply", "check", "render", "collect", "files", "backup", "restore")
SWITCHES = (
    "--help",
    "--yes",
    "--dry-run",
    "--rollout",
    "--secure",
    "--filter",
    "--local",
    "--all",
    "--stream",
    "--trial",
    "--schema",
    "--quick",
)
"""The long options of `COMMANDS_WITH_PATH` that take no value."""
_ARCHIVE_SUFFIX = ".tar.gz"
_ARCHIVE_COMMANDS = ("collect", "backup")


def split_config(argv: Sequence[str]) -> tuple[list[str], str]:
    """Return the arguments without `--config`, and its value."""
    words: list[str] = []
    config = ""
    ahead = list(argv)
    while ahead and ahead[0] != "--":
        word = ahead.pop(0)
        if word == "--config" and ahead and not ahead[0].startswith("-"):
            config = ahead.pop(0)
        elif word.startswith("--config="):
            config = word.partition("=")[2]
        else:
            words.append(word)
    return [*words, *ahead], config


def choose_archive_place(verb: str, given: str) -> tuple[Path, str]:
    """Return the directory and the name of a new archive. The name is empty if only a directory is given."""
    path = Path(given)
    directory, name = (path, "") if os.path.isdir(path) else (path.parent, path.name)
    if name and not name.endswith(_ARCHIVE_SUFFIX):
        raise UsageError(f"{verb}: {given} is not a directory, and does not end in {_ARCHIVE_SUFFIX}")
    if name and os.path.lexists(path):
        raise UsageError(f"{path} already exists; choose a different file")
    if not (os.path.isdir(directory) and os.access(directory, os.W_OK | os.X_OK)):
        raise UsageError(f"{path} cannot be written: its directory is missing or read-only; choose a different path")
    return directory, name


def _find_positional(argv: Sequence[str]) -> int | None:
    at = 1
    while at < len(argv) and argv[at].startswith("-"):
        word = argv[at]
        if word == "--":
            at += 1
            break
        has_value = word == "-o" or (word.startswith("--") and "=" not in word and word not in SWITCHES)
        at += 2 if has_value else 1
    return at if at < len(argv) else None


class FileArguments:
    """Finds the paths in a forwarded command's arguments, and carries those files to and from the far end.

    The attribute `argv` has the paths of the far end. Raises UsageError for a file that cannot be used here.
    """

    def __init__(self, argv: Sequence[str], default_config: str = "") -> None:
        self.argv, config = split_config(argv)
        self.sent: list[tuple[str, int, str]] = []
        """The files to send, each with its name in the temporary directory, its mode and its content."""
        self.destination: Path | None = None
        """The local directory for the files that the command writes."""
        self._directory = f"/tmp/yrnode-{secrets.token_hex(8)}"  # noqa: S108  the runner creates it exclusively
        self._local_prefixes: dict[str, str] = {}
        # Help needs no file, and the command itself reports a wrong order of its arguments.
        if not argv or argv[0].startswith("-") or argv[0] in ("help", "version") or {"-h", "--help"} & {*argv}:
            self.argv = list(argv)
            return
        if argv[0] in COMMANDS_WITH_PATH and "--stream" not in argv:
            self._replace_positional()
        config = config or default_config
        if config and argv[0] == "restore" and not os.path.abspath(config).startswith(CONFIG_DIR):
            raise UsageError(f"restore: this yrnode runs in a container, and restores only files in {CONFIG_DIR}")
        if config:
            self.argv.insert(1, f"--config={self._locate_or_send_config(config)}")

    @property
    def directory(self) -> str:
        """The temporary directory at the far end.

        Empty if the command has no files, so that it runs with a full disk.
        """
        return self._directory if self._local_prefixes else ""

    def restore_paths(self, output: bytes) -> bytes:
        """Replace the temporary paths in complete lines of output with those that the operator has typed."""
        lines = output.splitlines(keepends=True)
        for far, local in self._local_prefixes.items():
            escaped = json.dumps(local)[1:-1]
            lines = [
                line.replace(far.encode(), os.fsencode(escaped if line.startswith(b'{"') else local))
                for line in lines
            ]
        return b"".join(lines)

    def save_file(self, name: str, mode: int, content: IO[bytes]) -> None:
        """Create a file that the command has written. No file is overwritten."""
        is_inside = not os.path.isabs(name) and ".." not in Path(name).parts
        is_archive = "/" not in name and name.endswith(_ARCHIVE_SUFFIX)
        if not (self.destination and (is_archive if self.argv[0] in _ARCHIVE_COMMANDS else is_inside)):
            raise CommandFailed(f"the node sent the unexpected file {name!a}, which was not saved")
        path = self.destination / name
        try:
            if not os.path.lexists(path):
                _create_file(path, mode, content)
            elif path.read_bytes() != content.read():
                raise UsageError(f"{path} exists with different content; move it, or choose a different path")
        except OSError as e:
            raise CommandFailed(f"{path} cannot be written: {e.strerror}; choose a different path") from None

    def _replace_positional(self) -> None:
        verb = self.argv[0]
        at = _find_positional(self.argv)
        others: dict[str, Callable[[str], str]] = {
            "apply": self._send_file,
            "restore": partial(self._send_file, max_bytes=MAX_BACKUP_BYTES, kind="an archive of yrnode backup"),
            "files": self._expect_directory,
            **dict.fromkeys(_ARCHIVE_COMMANDS, self._expect_archive),
        }
        replace = others.get(verb, self._locate_or_send_config)
        if at:
            self.argv[at] = replace(self.argv[at])
        elif verb in _ARCHIVE_COMMANDS:
            self.argv.insert(1, replace("."))

    def _locate_or_send_config(self, given: str) -> str:
        """Return the cluster file's path where the command runs, and send a copy unless it is in `CONFIG_DIR`.

        A file in that directory is used in place, because the relative paths in a copy would not resolve.
        """
        path = os.path.abspath(given)
        return path if path.startswith(CONFIG_DIR) else self._send_file(given)

    def _send_file(self, given: str, max_bytes: int = MAX_SENT_BYTES, kind: str = "the cluster file") -> str:
        try:
            mode = os.stat(given).st_mode
            if not stat.S_ISREG(mode):
                raise UsageError(f"{given}: not a regular file; specify {kind}")
            with open(given, "rb") as file:
                content = file.read(max_bytes)
        except OSError as e:
            # It may be a file that only the container has, or can read.
            if os.path.isabs(given):
                return given
            raise UsageError(f"{given}: {e.strerror}") from None
        folder = f"read{len(self.sent)}"
        name = os.path.basename(given)
        self.sent.append((f"{folder}/{name}", mode & 0o666, encode_bytes(content)))
        return self._map_folder(folder, given[: -len(name)]) + name

    def _expect_archive(self, given: str) -> str:
        directory, name = choose_archive_place(self.argv[0], given)
        return self._expect_directory(str(directory)) + name

    def _expect_directory(self, given: str) -> str:
        if os.path.exists(given) and not os.path.isdir(given):
            raise UsageError(f"{given} is not a directory; choose a different path")
        self.destination = Path(given)
        return self._map_folder(OUTPUT_DIR, os.path.join(self.destination, "") if self.destination.parts else "")

    def _map_folder(self, folder: str, local_prefix: str) -> str:
        prefix = f"{self._directory}/{folder}/"
        self._local_prefixes[prefix] = local_prefix
        return prefix


def _create_file(path: Path, mode: int, content: IO[bytes]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    # The file gets its name only when it is complete.
    new = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode & 0o666)
    try:
        with open(descriptor, "wb") as file:
            shutil.copyfileobj(content, file)
            file.flush()
            os.fsync(descriptor)
        new.rename(path)
    except BaseException:
        new.unlink()
        raise
