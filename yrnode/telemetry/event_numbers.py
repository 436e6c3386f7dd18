"""Reserve the numbers of events on the disk before they are used.

Readers see an event before the disk has it. After a crash, the next daemon continues behind the reserved numbers, so
that of a lost event is not used again. A daemon that ends in order releases the unused ones.
"""

from __future__ import annotations

import os
from pathlib import Path

from yrnode.model.limits import END
from yrnode.util.synced_files import sync_directory

BLOCK = 5000
"""At least so many further numbers are reserved. They have to last while the disk does not answer."""
_LENGTH = 16


def compute_reservation(seq: int) -> int:
    """Return the highest number to reserve once `seq` is used. It changes once in each block."""
    return (seq // BLOCK + 2) * BLOCK


def read_reservation(path: Path) -> int | None:
    """Return 0 if nothing is reserved, and None if the file is damaged."""
    try:
        number = int(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return 0
    except (OSError, ValueError):
        return None
    return number if 0 <= number < END // 2 else None


def save_reservation(path: Path, number: int) -> None:
    """Overwrite the file in place, which also works on a full disk. Raises OSError."""
    if read_reservation(path) == number:
        return
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o640), "wb", buffering=0) as file:
        file.write(f"{number}\n".zfill(_LENGTH).encode())
        file.truncate()
        os.fsync(file.fileno())
    sync_directory(path.parent)
