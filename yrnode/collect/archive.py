"""Create a tar.gz file that appears under its name only when it is complete."""

import contextlib
import errno
import io
import os
import secrets
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from yrnode.model.errors import UsageError

_NO_HARD_LINKS = (errno.EPERM, errno.ENOTSUP, errno.ENOSYS)

AddFile = Callable[[str, bytes], None]


@contextlib.contextmanager
def create_archive(path: Path) -> Iterator[AddFile]:
    """Yield a function that adds a file by name. Only the owner can read the archive. No file is overwritten."""
    folder = path.name.removesuffix(".tar.gz")
    if os.path.lexists(path):
        raise UsageError(f"{path} already exists; choose a different file")
    # The name is chosen before the file exists, so that Ctrl-C during its creation removes it too.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")

    def add_file(name: str, data: bytes) -> None:
        info = tarfile.TarInfo(f"{folder}/{name}")
        info.size = len(data)
        info.mode = 0o600
        info.mtime = int(time.time())
        archive.addfile(info, io.BytesIO(data))

    try:
        try:
            fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except OSError as e:
            raise UsageError(f"{path} cannot be written: {e.strerror}; choose a different path") from None
        with os.fdopen(fd, "wb") as file:
            with tarfile.open(fileobj=file, mode="w:gz", compresslevel=6) as archive:
                yield add_file
            file.flush()
            os.fsync(file.fileno())
        try:
            # Unlike a rename, a link does not replace a file that was created meanwhile.
            os.link(temporary, path)
        except FileExistsError:
            raise UsageError(f"{path} was created by another program; choose a different file") from None
        except OSError as e:
            if e.errno not in _NO_HARD_LINKS:
                raise
            os.rename(temporary, path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
