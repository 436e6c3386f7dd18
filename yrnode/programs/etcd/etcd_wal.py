"""Read from etcd's write-ahead log which member of which cluster it belongs to, and whether it was ever used.

Each file of the log begins with two records in the encoding of protobuf: a checksum, and the metadata with both ids.

    08 01      field 1, the type of the record: metadata
    10 …       field 2, a checksum
    1a 16      field 3, 22 bytes of data:
      08 …       field 1, the id of the member
      10 …       field 2, the id of the cluster
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from yrnode.process.paths import open_regular

_HEAD_BYTES = 128
"""Contains both records, and no data of etcd's clients."""
_NUMBER = rb"[\x80-\xff]*[\x00-\x7f]"
_METADATA = re.compile(rb"\x08\x01\x10%b\x1a[\x00-\x7f]\x08(%b)\x10(%b)" % ((_NUMBER,) * 3))
_FIRST_FILE = "0000000000000000-0000000000000000.wal"
_INITIAL_TYPES = (4, 1, 5)
"""The records with which etcd creates the first file: checksum, metadata, and an empty snapshot."""


def read_wal_identity(directory: Path) -> tuple[int, int] | None:
    """Return etcd's IDs of the cluster and of the member, or None if no file of the log has them."""
    with contextlib.suppress(OSError):
        for path in sorted(directory.glob("*.wal")):
            with open_regular(path) as f:
                if metadata := _METADATA.search(f.read(_HEAD_BYTES)):
                    return _decode_number(metadata[2]), _decode_number(metadata[1])
    return None


def is_wal_unused(directory: Path) -> bool:
    """Whether etcd has created the log, but has ended before it wrote the member list or a vote into it."""
    try:
        if [path.name for path in directory.glob("*.wal")] != [_FIRST_FILE]:
            return False
        with open_regular(directory / _FIRST_FILE) as f:
            rest = f.read(_HEAD_BYTES)
    except OSError:
        return False
    for record_type in _INITIAL_TYPES:
        if rest[8:10] != bytes((0x08, record_type)):
            return False
        # Eight bytes precede a record: seven of its length, and one with the length of its padding.
        rest = rest[8 + int.from_bytes(rest[:7], "little") + (rest[7] & 0x07) :]
    return len(rest) >= 8 and not any(rest)


def _decode_number(encoded: bytes) -> int:
    """Decode a varint. Each byte has seven bits of the number, the lowest first."""
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(encoded))
