"""Decode a compressed request body. vLLM ignores `Content-Encoding`, and the relay's rules need the fields."""

from __future__ import annotations

import asyncio
import io
import zlib
from collections.abc import Callable, Iterator

from aiohttp import web

from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.request_id import clean_name

STEP_BYTES = 1 << 16
"""The most bytes that one iteration of the event loop decodes, and the most that it produces."""
MAX_MEMBERS = 4096
"""The most gzip members in a body. Each takes a step, even if it is empty."""
_GZIP = ("gzip", "x-gzip")
_DEFLATE = "deflate"
_CODINGS = (*_GZIP, _DEFLATE, "br", "zstd", "compress", "x-compress")
"""Other names are ignored, as vLLM ignores them. Many Java clients send their character set in this header."""


def read_encoding(request: web.BaseRequest) -> str:
    """Return the encoding of the request's body, or an empty string. Raises RelayError if it is unsupported."""
    names = ",".join(request.headers.getall("Content-Encoding", ())).lower().replace(",", " ").split()
    encoding = ", ".join(name for name in names if name in _CODINGS)
    if encoding not in ("", *_GZIP, _DEFLATE):
        message = f"Content-Encoding {clean_name(encoding)} is not supported; use gzip, deflate or no compression"
        raise RelayError(415, "unsupported_encoding", message)
    return encoding


class BodyDecoder:
    """Decodes the bodies of one process in small steps, between which its streams keep flowing."""

    def __init__(self, max_body: int) -> None:
        self._max_body = max_body
        self._turn = asyncio.Lock()

    async def measure(self, body: bytes, encoding: str) -> int:
        """Return the decoded size, or raise RelayError. No output is kept, so a bomb takes no memory."""
        return await self._run_steps(body, encoding, len)

    async def decode(self, body: bytes, encoding: str) -> bytes:
        decoded = io.BytesIO()
        await self._run_steps(body, encoding, decoded.write)
        return decoded.getvalue()

    async def _run_steps(self, body: bytes, encoding: str, consume: Callable[[bytes], int]) -> int:
        """Give each decoded part to `consume`, which returns its size. Return the sum."""
        size = 0
        try:
            for part in _inflate(body, encoding):
                size += consume(part)
                if size > self._max_body:
                    message = f"the request has more than {self._max_body} bytes after decoding {encoding}"
                    raise RelayError(413, "body_too_large", message)
                # The bodies take turns, so that many of them do not lengthen an iteration.
                async with self._turn:
                    await asyncio.sleep(0)
        except zlib.error as e:
            message = f"the request body is not valid {encoding}, which its Content-Encoding names: {e}"
            raise RelayError(400, "invalid_encoding", message) from None
        return size


def _inflate(body: bytes, encoding: str) -> Iterator[bytes]:
    """Yield the output of each step, which may be empty. Raises zlib.error."""
    position = 0
    for _ in range(MAX_MEMBERS if encoding in _GZIP else 1):
        stream = zlib.decompressobj(_choose_window_bits(body, encoding))
        while not stream.eof:
            data = body[position : position + STEP_BYTES]
            part = stream.decompress(data, STEP_BYTES)
            if not (data or part or stream.eof):
                raise zlib.error("it is incomplete")
            position += len(data) - len(stream.unused_data if stream.eof else stream.unconsumed_tail)
            yield part
        if position == len(body):
            return
    raise zlib.error("it has too many members" if encoding in _GZIP else "it has data after its end")


def _choose_window_bits(body: bytes, encoding: str) -> int:
    """Return the value that selects the format in zlib. Some clients send deflate without zlib's header."""
    if encoding in _GZIP:
        return 16 + zlib.MAX_WBITS
    has_header = body[0] & 0x0F == zlib.DEFLATED and int.from_bytes(body[:2], "big") % 31 == 0
    return zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS
