"""Find the programs of `bin`."""

import os
import shutil
import sys
from pathlib import Path

from yrnode.config.paths import PROGRAMS_DIR
from yrnode.model.errors import UsageError


def resolve_program(argv: tuple[str, ...], search: str | None = None) -> tuple[str, ...]:
    """Return `argv` with an absolute path as its first word.

    A name is searched beside yrnode's own interpreter, among the copies of `yrnode deploy`, and then in `search`,
    which is PATH by default. Raises UsageError if the program does not exist or is not executable.
    """
    first, *rest = argv
    if "/" in first:
        if not (os.path.isfile(first) and os.access(first, os.X_OK)):
            raise UsageError(f"{first} is no program; correct its path under bin: in the cluster file")
        return (first, *rest)
    beside = str(Path(sys.executable).parent)
    found = shutil.which(first, path=f"{beside}:{PROGRAMS_DIR}") or shutil.which(first, path=search)
    if found is None:
        raise UsageError(f"{first} is neither in {beside} nor in PATH; install it, or name its path under bin:")
    return (os.path.abspath(found), *rest)
