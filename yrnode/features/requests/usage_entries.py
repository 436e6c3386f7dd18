"""The entries of which the stored usage consists, and the sums in them. README.md has the reasons.

An entry has one writer, and only grows. So of two entries with one ID, the one with the higher version has it all.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

HOUR_S = 3600
Labels = tuple[str, str]
"""The name of a key, and a model."""

GAP_CAUSES = {
    "crash": "a process of its relay has crashed or was killed",
    "reboot": "it has rebooted, or lost its run_dir, while its relay ran",
    "disk": "the disk of its access log has failed",
    "off": "its access log was off",
    "rotated": "its older lines were rotated out or removed, before yrnode kept sums",
    "unlogged": "the log was off, or its disk failed, before yrnode kept sums",
    "torn": "some lines of its access log are damaged, from before yrnode kept sums",
    "unread": "its access log cannot be read, and may have usage from before yrnode kept sums",
    "wiped": "it has lost its stored usage, and this time is after the last copy",
    "removed": "it was removed while its relay ran, and this time is after the last copy",
    "damaged": "its stored usage was damaged, and no other node had a copy; see usage.sqlite.unreadable-*",
}
LOG_GAPS = ("disk", "off")
"""The causes of the gaps in which only the access log lacks requests, and the sums are complete."""

_COUNT_BITS = 64
_MAX_COUNT = 2**48
"""A rank could report any number. Below this one, no sum reaches the bits of the next count."""
_MAX_ROWS_BYTES = 16 * 1024**2
_ROWS = msgspec.msgpack.Decoder(list[tuple[str, str, bytes]])
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_MAX_TIME = 2**40
_Time = Annotated[float, msgspec.Meta(ge=0, le=_MAX_TIME)]


class UsageCounts(NamedTuple):
    """The usage of one key with one model. It is stored in this order, so fields may only be appended."""

    requests: int = 0
    prompt: int = 0
    cached: int = 0
    completion: int = 0
    unknown_prompt: int = 0
    """The number of requests whose prompt tokens are unknown."""
    unknown_cached: int = 0
    unknown_completion: int = 0
    lost: int = 0


class UsageEntry(msgspec.Struct, frozen=True, gc=False):
    """Either the sums of one relay process for one hour, or a gap. Other nodes and backups have it as JSON."""

    id: str
    node: str
    since: _Time
    until: _Time
    version: _Number
    rows: bytes = b""
    """The sums, as `encode_rows` returns them."""
    gap: str = ""
    """The cause of a gap: one of `GAP_CAUSES`, or one of a later release."""
    requests: _Number = 0
    """How many requests a gap is known to affect."""


class DamagedEntry(ValueError):
    """The rows of an entry cannot be decoded."""


def create_entry(source: str, node: str, hour: int, rows: Mapping[Labels, Sequence[int]]) -> UsageEntry:
    """Create the entry of a source for the hour that begins at this Unix time."""
    counts = [UsageCounts(*row) for row in rows.values()]
    version = _limit_count(sum(each.requests + each.lost for each in counts))
    since = floor_hour(hour)
    return UsageEntry(f"{source}/{hour}", node, since, since + HOUR_S, version, encode_rows(rows))


def create_gap(name: str, node: str, since: float, until: float, cause: str, requests: int = 0) -> UsageEntry:
    """Create the entry of a gap, which may later widen or get more requests."""
    since, until = sorted((_limit_time(since), _limit_time(until)))
    requests = _limit_count(requests)
    version = requests + round((until - since) * 1000)
    return UsageEntry(name, node, since, until, version, gap=cause, requests=requests)


def floor_hour(moment: float) -> int:
    return int(_limit_time(moment) // HOUR_S) * HOUR_S


def _limit_time(moment: float) -> float:
    """Return a time that an entry may have. One that it may not have would count as damage of the whole database."""
    return min(max(0.0, moment), _MAX_TIME - HOUR_S)


def _limit_count(count: int) -> int:
    return min(max(count, 0), _MAX_COUNT)


def encode_rows(rows: Mapping[Labels, Sequence[int]]) -> bytes:
    """Encode the rows, each with its counts as one long integer. A report then needs one addition for a row."""
    packed = []
    for (key, model), counts in sorted(rows.items()):
        fields = (_limit_count(count).to_bytes(_COUNT_BITS // 8, "little") for count in counts)
        packed.append((key, model, b"".join(fields).rstrip(b"\0")))
    return zlib.compress(msgspec.msgpack.encode(packed))


def decode_rows(rows: bytes) -> list[tuple[str, str, bytes]]:
    """Return the key, the model and the packed counts of each row. Raises DamagedEntry."""
    try:
        return _ROWS.decode(_decompress(rows))
    except (msgspec.DecodeError, UnicodeError) as e:
        raise DamagedEntry(f"the sums of an hour are damaged: {e}") from None


def _decompress(rows: bytes) -> bytes:
    """Return nothing if the rows are cut off, too long, or have a wrong checksum."""
    decompressor = zlib.decompressobj()
    try:
        data = decompressor.decompress(rows, _MAX_ROWS_BYTES)
    except zlib.error:
        return b""
    return data if decompressor.eof else b""


def has_checksum(entry: UsageEntry) -> bool:
    """Whether the disk has left an entry's rows unchanged. Unlike `is_intact`, this hardly delays other threads."""
    return bool(entry.gap or _decompress(entry.rows))


def is_intact(entry: UsageEntry) -> bool:
    try:
        if not entry.gap:
            decode_rows(entry.rows)
    except DamagedEntry:
        return False
    return True


def select_latest(entries: Iterable[UsageEntry]) -> list[UsageEntry]:
    """Return the highest version of each entry."""
    latest: dict[str, UsageEntry] = {}
    for entry in entries:
        if entry.id not in latest or entry.version > latest[entry.id].version:
            latest[entry.id] = entry
    return list(latest.values())


class Sums:
    """Adds up encoded rows by key and model."""

    def __init__(self, *parts: bytes) -> None:
        self._packed: dict[Labels, int] = defaultdict(int)
        for rows in parts:
            self.add(rows)

    def add(self, rows: bytes) -> None:
        """Raises DamagedEntry, and has then added nothing."""
        packed, unpack = self._packed, int.from_bytes
        for key, model, counts in decode_rows(rows):
            packed[key, model] += unpack(counts, "little")

    def unpack(self) -> dict[Labels, UsageCounts]:
        shifts = range(0, len(UsageCounts._fields) * _COUNT_BITS, _COUNT_BITS)
        mask = 2**_COUNT_BITS - 1
        return {
            labels: UsageCounts(*[number >> shift & mask for shift in shifts])
            for labels, number in self._packed.items()
        }
