"""A write that etcd keeps rejecting is reported, with the commands that help."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from yrnode.node import rejected_writes
from yrnode.store.errors import LeaseExpired, StoreRejected, StoreUnavailable

DENIED = StoreRejected("permission denied", code=7)
TOO_LARGE = StoreRejected("request is too large", code=3)


@pytest.mark.parametrize(
    ("attempts", "now", "expected"),
    [
        ({0: DENIED}, 5, None),
        ({0: DENIED, 3: DENIED}, 5, ("a key: permission denied", ("grant",))),
        ({0: DENIED, 3: DENIED, 4: StoreUnavailable("timeout")}, 5, ("a key: permission denied", ("grant",))),
        ({0: TOO_LARGE, 3: TOO_LARGE}, 5, ("a key: request is too large", ())),
        ({0: DENIED, 3: DENIED, 4: None}, 5, None),
        ({0: DENIED, 3: DENIED}, 40, None),
        ({0: LeaseExpired("expired"), 3: LeaseExpired("expired")}, 5, None),
    ],
)
def test_only_a_lasting_rejection_is_reported(monkeypatch, attempts, now, expected):
    writes = rejected_writes.RejectedWrites()
    for at, error in attempts.items():
        monkeypatch.setattr("yrnode.util.failure_counts.time", SimpleNamespace(monotonic=lambda at=at: at))
        with pytest.raises(type(error)) if error else contextlib.nullcontext(), writes.observe("a key"):
            if error:
                raise error
        with writes.observe("another key"):
            pass
    found = writes.find_lasting(now, ["grant"])
    assert (found and (found.message, found.advice)) == expected
