"""Read a request body as vLLM's `json.loads` does, but build the items of its arrays only when they are read.

The relay and the middleware read a few fields and the first messages. Building all the others would take most of a
parser's time.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

MIN_OUTLINE_BYTES = 1 << 14
"""A smaller body is built at once, which costs less."""
_OUTLINE = msgspec.json.Decoder(dict[str, list[msgspec.Raw] | dict[str, Any] | str | int | float | bool | None])
_REJECTIONS = (msgspec.DecodeError, ValueError, RecursionError)
_MAX_DIGITS = 4300
"""Python's default limit for the length of an integer."""
_SAMPLE_STEP = 215
_SAMPLED_LONG_NUMBER = re.compile(rb"\d{%d}" % (_MAX_DIGITS // _SAMPLE_STEP))

Parser = Callable[[bytes], Any]


class LazyArray(Sequence[Any]):
    """A JSON array that builds each item when it is first read, and then raises any error of `parse`."""

    def __init__(self, items: list[Any], parse: Parser) -> None:
        self._items = items
        self._parse = parse

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        return map(self._build_item, range(len(self._items)))

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return list(map(self._build_item, range(len(self._items))[index]))
        return self._build_item(index)

    def _build_item(self, index: int) -> Any:
        item = self._items[index]
        if isinstance(item, msgspec.Raw):
            item = self._items[index] = self._parse(bytes(item))
        return item


ARRAY = (list, LazyArray)
"""The types that an array has in an outline, for `isinstance`."""


def parse_whole(text: bytes, fallback: Parser = json.loads) -> Any:
    """Return or raise what `json.loads` would, in less time.

    `fallback` gets what msgspec rejects: invalid JSON, but also a BOM, UTF-16, UTF-32, lone surrogates and NaN.
    """
    try:
        return msgspec.json.decode(text)
    except _REJECTIONS:
        return fallback(text)


def read_outline(body: bytes, parse: Parser = parse_whole) -> Any:
    """Return or raise what `json.loads` would, except that an array in a field of a large object is a `LazyArray`.

    `parse` builds the items, and any body that has no outline.
    """
    if len(body) >= MIN_OUTLINE_BYTES and not _may_have_long_number(body):
        with contextlib.suppress(*_REJECTIONS):
            return _decode_outline(body, parse)
    return parse(body)


def _decode_outline(body: bytes, parse: Parser) -> dict[str, Any]:
    fields = _OUTLINE.decode(body)
    # msgspec checks the syntax of the items that it skips, but not their encoding.
    if not body.isascii():
        body.decode()
    return {name: LazyArray(value, parse) if isinstance(value, list) else value for name, value in fields.items()}


def _may_have_long_number(body: bytes) -> bool:
    """Return whether the body may have an integer that Python rejects, which msgspec would skip without an error.

    A search of all bytes would take longer than the outline. Such an integer covers many samples in a row.
    """
    return _SAMPLED_LONG_NUMBER.search(body[::_SAMPLE_STEP]) is not None
