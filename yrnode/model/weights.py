"""The weights of a model, and how much of them is in the page cache."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class WeightSource:
    """Where the weights of a model are.

    `path`: a local directory or file. `load_format`: vLLM's flag, which selects files of the directory.
    """

    path: str
    load_format: str


@dataclass(frozen=True)
class WeightStatus:
    """How much of a model is in the page cache.

    `resident_bytes`: None if the kernel does not report it. `limit_bytes`: how much the last start could read ahead,
    None before the first one.
    """

    size_bytes: int = 0
    resident_bytes: int | None = None
    limit_bytes: int | None = None
    is_reading: bool = False
    error: str = ""
