"""Send a large body in slices. A transport would otherwise copy all of it at once, and keep that copy."""

from __future__ import annotations

from collections.abc import Iterator

from aiohttp import BytesPayload
from aiohttp.abc import AbstractStreamWriter

SLICE_BYTES = 1 << 20


def slice_body(body: bytes) -> Iterator[memoryview]:
    return (memoryview(body)[start : start + SLICE_BYTES] for start in range(0, len(body), SLICE_BYTES))


class SlicedBody(BytesPayload):
    """A request body whose next slice is written when the connection has taken the last one."""

    async def write_with_length(self, writer: AbstractStreamWriter, content_length: int | None) -> None:
        for part in slice_body(self._value[:content_length]):
            await writer.write(part)
