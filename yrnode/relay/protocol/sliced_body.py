"""Send a request body without copying it. For 64 MB, each copy would pause the streams and double the memory."""

from __future__ import annotations

from collections.abc import Iterator

from aiohttp import Payload
from aiohttp.abc import AbstractStreamWriter

SLICE_BYTES = 1 << 20


class SlicedBody(Payload):
    """A body that consists of several parts. Each slice is written when the connection has taken the last one."""

    _autoclose = True

    def __init__(self, *parts: bytes | memoryview) -> None:
        super().__init__(parts)
        self._parts = parts
        self._size: int = sum(map(len, parts))

    def __bytes__(self) -> bytes:
        return b"".join(self._parts)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return bytes(self).decode(encoding, errors)

    def list_slices(self) -> Iterator[bytes | memoryview]:
        if self._size <= SLICE_BYTES:
            # A small body then needs only one system call.
            yield bytes(self)
            return
        for part in self._parts:
            for start in range(0, len(part), SLICE_BYTES):
                yield memoryview(part)[start : start + SLICE_BYTES]

    async def write(self, writer: AbstractStreamWriter) -> None:
        for data in self.list_slices():
            await writer.write(data)
