"""Read the version of a member's data from etcd's database, which is a file of bbolt.

Its first two pages name the root of a tree. The leaves of that tree contain the small buckets, and so the version. A
search of the whole file would also find earlier versions, in pages that are free by now.
"""

from __future__ import annotations

import contextlib
import os
import re
import struct
from pathlib import Path

from yrnode.process.paths import open_regular

DATABASE = "member/snap/db"
_META = struct.Struct("=24xI4xQ24xQ")
"""The size of a page, the root's page, and the number of the transaction."""
_HEADER = struct.Struct("=8xHHI")
"""The kind of a page, its number of entries, and the number of further pages that belong to it."""
_BRANCH = 1
_BRANCH_ENTRY = struct.Struct("=8xQ")
_MAX_NODES = 32
_MAX_NODE_BYTES = 1024**2
_ATTEMPTS = 3
_VERSION = re.compile(rb"clusterVersion(\d+\.\d+\.0)")
UNDECIDED = ("", "not_decided", "3.0.0")
"""What etcd has as the version of a cluster until all members have reported theirs."""


def read_data_version(data_dir: Path) -> str:
    """Return a version such as "3.5.0". Empty if the data are missing or damaged, or have none yet."""
    with contextlib.suppress(OSError, OverflowError, struct.error), open_regular(data_dir / DATABASE) as file:
        for _ in range(_ATTEMPTS):
            meta = _read_latest_meta(file.fileno())
            page_size, root, _transaction = meta
            version = _search_tree(file.fileno(), page_size, root)
            # A running member may have used the pages again in the meantime.
            if _read_latest_meta(file.fileno()) == meta:
                return "" if version in UNDECIDED else version
    return ""


def _read_latest_meta(fd: int) -> tuple[int, int, int]:
    page_size, root, transaction = _META.unpack(os.pread(fd, _META.size, 0))
    _, other_root, other_transaction = _META.unpack(os.pread(fd, _META.size, page_size))
    transaction, root = max((transaction, root), (other_transaction, other_root))
    return page_size, root, transaction


def _search_tree(fd: int, page_size: int, root: int) -> str:
    pages = [root]
    # The pages of a damaged file may form a cycle.
    for _ in range(_MAX_NODES):
        offset = pages.pop() * page_size
        kind, count, further_pages = _HEADER.unpack(os.pread(fd, _HEADER.size, offset))
        entries = os.pread(fd, min((1 + further_pages) * page_size, _MAX_NODE_BYTES), offset)[_HEADER.size :]
        if kind == _BRANCH:
            pages += (page for (page,) in _BRANCH_ENTRY.iter_unpack(entries[: count * _BRANCH_ENTRY.size]))
        elif found := _VERSION.search(entries):
            return found[1].decode()
        if not pages:
            break
    return ""
