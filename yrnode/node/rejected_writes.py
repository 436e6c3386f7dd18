"""Find the writes that etcd keeps rejecting although it has no alarm, for example because a permission is missing."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Sequence

from yrnode.model.facts import WriteRejection
from yrnode.store.errors import HistoryCompacted, LeaseExpired, StoreRejected
from yrnode.util.failure_counts import FailureCounter

log = logging.getLogger("yrnode.node")

LASTING_S = 2.0
"""A write is reported once its attempts have been rejected for this long."""
ABANDONED_S = 30.0
"""A write that is still needed is repeated within this time."""
PERMISSION_DENIED = 7
"""The status code of gRPC."""


class RejectedWrites(FailureCounter):
    """Counts the writes that etcd rejects.

    They block restarts, so they are shown sooner than other failures, and with the commands that help.
    """

    def __init__(self) -> None:
        super().__init__(ABANDONED_S)

    @contextlib.contextmanager
    def observe(self, name: str) -> Iterator[None]:
        """Record the result of one attempt. `name`: what is written, such as "the record of serve"."""
        try:
            yield
        except (LeaseExpired, HistoryCompacted):
            # The next attempt uses another lease or store version.
            raise
        except StoreRejected as e:
            if self.add(name, e).count == 1:
                log.warning("etcd rejected %s: %s; retrying", name, e)
            raise
        self.end(name)

    def find_lasting(self, now: float, grant_commands: Sequence[str]) -> WriteRejection | None:
        """Return the oldest write that is still rejected. `grant_commands`: give a role all rights that it needs."""
        for name, write in self.list_recent(now).items():
            if write.failing_s >= LASTING_S:
                is_denied = isinstance(write.error, StoreRejected) and write.error.code == PERMISSION_DENIED
                advice = tuple(grant_commands) if is_denied else ()
                return WriteRejection(write.series_since, f"{name}: {write.error}", advice, write.in_a_row)
        return None


def build_grant_commands(etcdctl: str, prefixes: Sequence[str]) -> tuple[str, ...]:
    """Return the commands that grant a role access to the prefixes. `etcdctl`: the beginning of each command."""
    return tuple(f"{etcdctl} role grant-permission ROLE --prefix readwrite {prefix}" for prefix in prefixes)
