"""Errors of the etcd client. None of them means that a comparison of a transaction did not hold."""

from __future__ import annotations


class StoreError(Exception):
    """A failed request to etcd. The message is one line that names the endpoint. `code`: gRPC's, if etcd sent one."""

    def __init__(self, message: str, *, code: int | None = None, was_not_sent: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.was_not_sent = was_not_sent


class StoreUnavailable(StoreError):
    """A retry may succeed. Whether a put, delete or txn was applied is unknown, unless `was_not_sent` is true."""


class StoreOverloaded(StoreUnavailable):
    """etcd, or a proxy in front of it, refuses the request because it has too many."""


class StoreClosed(StoreUnavailable):
    """This client was closed."""


class ResponseTooLong(StoreUnavailable):
    """The response was longer than this client reads. The same request fails again."""


class StoreRejected(StoreError):
    """etcd rejected the request, for example because a permission or space is missing. Nothing was changed."""


class HistoryCompacted(StoreRejected):
    """The requested store version was compacted, or etcd has not reached it."""


class LeaseExpired(StoreRejected):
    """The lease has expired or was revoked."""
