"""The keys, comparisons, operations and results of the etcd client (see `etcd.Store`).

The store version is the counter that every write increases. etcd calls it revision, which in yrnode means one text of
the cluster file. `mod_revision` and `create_revision` are the store versions of a key's last and first put.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Literal

StartTask = Callable[[str, Callable[[], Coroutine[Any, Any, None]]], asyncio.Task[None]]
"""Starts a background task, given its name and the function to run."""


@dataclass(frozen=True, slots=True)
class KeyValue:
    """One key with its value. `lease` is 0 if the key has none."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Listing:
    """All keys under a prefix at one store version, in key order."""

    prefix: str
    store_version: int
    items: tuple[KeyValue, ...] = ()


@dataclass(frozen=True, slots=True)
class KeyEvent:
    """A key was put (`kv`) or deleted (`kv` is None).

    `store_version`: of the change. If a deletion was found by listing again, it is the store version of the listing.
    """

    key: str
    store_version: int
    kv: KeyValue | None = None


@dataclass(frozen=True, slots=True)
class Compare:
    """One condition of a transaction. With `prefix` it must hold for every key under `key`."""

    key: str
    target: Literal["VALUE", "MOD", "CREATE", "VERSION"]
    result: Literal["EQUAL", "NOT_EQUAL", "LESS", "GREATER"]
    operand: bytes | int
    prefix: bool = False


def value_is(key: str, value: bytes) -> Compare:
    """Require that the key exists and has exactly this value."""
    return Compare(key, "VALUE", "EQUAL", value)


def mod_is(key: str, mod_revision: int) -> Compare:
    """Require that the key was last put at this store version, or with 0 that it does not exist."""
    return Compare(key, "MOD", "EQUAL", mod_revision)


def absent(key: str) -> Compare:
    """Require that the key does not exist."""
    return mod_is(key, 0)


def not_put_since(prefix: str, store_version: int) -> Compare:
    """Return the comparison that no key under the prefix was put after this store version.

    Keys may have been deleted. It is one comparison for any number of keys, because etcd accepts only 128 in a
    transaction.
    """
    return Compare(prefix, "MOD", "LESS", store_version + 1, prefix=True)


@dataclass(frozen=True, slots=True)
class Put:
    """Put a key in a transaction."""

    key: str
    value: bytes
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a key, or all keys under a prefix, in a transaction."""

    key: str
    prefix: bool = False

    def __post_init__(self) -> None:
        if not self.key:
            raise ValueError("an empty prefix would delete every key in etcd")


@dataclass(frozen=True, slots=True)
class Get:
    """Read a key, or all keys under a prefix, in a transaction."""

    key: str
    prefix: bool = False


Op = Put | Delete | Get


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction.

    `succeeded`: every comparison held. `results`: one entry for each executed operation, empty except for Get.
    """

    succeeded: bool
    store_version: int
    results: tuple[tuple[KeyValue, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class Alarm:
    """An alarm of one member: NOSPACE or CORRUPT. It makes the whole etcd cluster reject writes."""

    member: int
    kind: str


@dataclass(frozen=True, slots=True)
class Status:
    """The state of one member, which it reports with or without a quorum. Sizes are in bytes.

    `quota`: None before etcd 3.6, which does not report it. `alarms`: None if they could not be read, which needs a
    quorum.
    """

    store_version: int
    db_size: int
    quota: int | None = None
    alarms: tuple[Alarm, ...] | None = None
