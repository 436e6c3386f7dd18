"""Find the writes that etcd keeps rejecting although it has no alarm, for example because a permission is missing."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from yrnode.model.snapshot import WriteRejection
from yrnode.store.errors import HistoryCompacted, LeaseExpired, StoreRejected

log = logging.getLogger("yrnode.node")

LASTING_S = 2.0
"""A write is reported once its attempts have been rejected for this long."""
ABANDONED_S = 30.0
"""A write that is still needed is repeated within this time."""
PERMISSION_DENIED = 7
"""The status code of gRPC."""


@dataclass(frozen=True)
class RejectedWrite:
    """The times of its first and last attempt, in monotonic seconds, and the last error."""

    first_at: float
    last_at: float
    error: StoreRejected


class RejectedWrites:
    def __init__(self) -> None:
        self._writes: dict[str, RejectedWrite] = {}

    @contextlib.contextmanager
    def observe(self, name: str) -> Iterator[None]:
        """Record the result of one attempt. `name`: what is written, such as "the record of serve"."""
        try:
            yield
        except (LeaseExpired, HistoryCompacted):
            # The next attempt uses another lease or store version.
            raise
        except StoreRejected as e:
            now = time.monotonic()
            previous = self._writes.get(name)
            if previous is None:
                log.warning("etcd rejected %s: %s; retrying", name, e)
            self._writes[name] = RejectedWrite(previous.first_at if previous else now, now, e)
            raise
        self._writes.pop(name, None)

    def clear(self) -> None:
        self._writes = {}

    def find_lasting(self, now: float, grant_commands: Sequence[str]) -> WriteRejection | None:
        """Return the oldest write that is still rejected. `grant_commands`: give a role all rights that it needs."""
        self._writes = {name: write for name, write in self._writes.items() if now - write.last_at < ABANDONED_S}
        for name, write in self._writes.items():
            if write.last_at - write.first_at >= LASTING_S:
                advice = tuple(grant_commands) if write.error.code == PERMISSION_DENIED else ()
                return WriteRejection(write.first_at, f"{name}: {write.error}", advice)
        return None


def build_grant_commands(etcdctl: str, prefixes: Sequence[str]) -> tuple[str, ...]:
    """`etcdctl`: the beginning of each command."""
    return tuple(f"{etcdctl} role grant-permission ROLE --prefix readwrite {prefix}" for prefix in prefixes)
