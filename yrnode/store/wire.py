"""Requests and responses of etcd in the JSON of its gateway.

In this JSON, 64-bit integers are strings, bytes are in base64, and fields that are zero or false are absent.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from yrnode.store.keys import get_range_end
from yrnode.store.operations import Alarm, Compare, Get, KeyEvent, KeyValue, Listing, Op, Put, Status, TxnResult

Json = Mapping[str, Any]
MALFORMED = (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, RecursionError)
"""What `Request.parse` may raise if the response is incomplete or not from etcd."""
ALARMS = "maintenance/alarm"
T_co = TypeVar("T_co", covariant=True)


@dataclass(frozen=True)
class Request(Generic[T_co]):
    """A path below `/v3/`, the body, and the function that parses the response."""

    path: str
    body: Json
    parse: Callable[[Json], T_co]


WatchRequest = Request[tuple[KeyEvent, ...]]


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """Two reads of a prefix with equal fingerprints have read the same keys at the same store versions.

    A put increases `newest`, the highest `mod_revision`. A deletion without a put decreases `count`.
    """

    newest: int
    count: int


def get(key: str, *, keys_only: bool = False, store_version: int = 0) -> Request[KeyValue | None]:
    body = {**_select_keys(key), "keys_only": keys_only, "revision": str(store_version)}
    return Request("kv/range", body, lambda response: next(iter(_parse_key_values(response)), None))


def listing(prefix: str, store_version: int) -> Request[Listing]:
    """Build the request that lists a prefix at a store version, or at the present one if that is 0."""

    def parse(response: Json) -> Listing:
        return Listing(prefix, store_version or _parse_store_version(response), _parse_key_values(response))

    return Request("kv/range", {**_select_keys(prefix, prefix=True), "revision": str(store_version)}, parse)


def read_store_version(key: str) -> Request[int]:
    """Read only the present store version. `key` is any that the client may read."""
    return Request("kv/range", {**_select_keys(key), "keys_only": True}, _parse_store_version)


def fingerprint(prefix: str) -> Request[Fingerprint]:
    """Read only the newest key and the number of keys, so that the response is small."""
    newest = {"limit": "1", "sort_order": "DESCEND", "sort_target": "MOD", "keys_only": True}

    def parse(response: Json) -> Fingerprint:
        mod_revisions = (kv.mod_revision for kv in _parse_key_values(response))
        return Fingerprint(max(mod_revisions, default=0), int(response.get("count", 0)))

    return Request("kv/range", {**_select_keys(prefix, prefix=True), **newest}, parse)


def put(key: str, value: bytes, lease: int) -> Request[int]:
    return Request("kv/put", _build_put(Put(key, value, lease)), _parse_store_version)


def txn(compares: Sequence[Compare], then: Sequence[Op], otherwise: Sequence[Op]) -> Request[TxnResult]:
    body = {
        "compare": [_build_compare(compare) for compare in compares],
        "success": [_build_op(op) for op in then],
        "failure": [_build_op(op) for op in otherwise],
    }

    def parse(response: Json) -> TxnResult:
        results = tuple(_parse_key_values(part.get("response_range", {})) for part in response.get("responses", ()))
        return TxnResult(bool(response.get("succeeded")), _parse_store_version(response), results)

    return Request("kv/txn", body, parse)


def grant(ttl_s: int) -> Request[tuple[int, float]]:
    return Request("lease/grant", {"TTL": str(ttl_s)}, lambda response: (int(response["ID"]), int(response["TTL"])))


def keepalive(lease: int) -> Request[float]:
    """Build the request that renews a lease. Its result is the remaining time, or 0 if the lease has expired."""
    return Request("lease/keepalive", {"ID": str(lease)}, lambda response: int(response.get("TTL", 0)))


def revoke(lease: int) -> Request[int]:
    return Request("lease/revoke", {"ID": str(lease)}, _parse_store_version)


def status() -> Request[Status]:
    def parse(response: Json) -> Status:
        quota = int(response["dbSizeQuota"]) if "dbSizeQuota" in response else None
        return Status(_parse_store_version(response), int(response.get("dbSize", 0)), quota)

    return Request("maintenance/status", {}, parse)


def alarms() -> Request[tuple[Alarm, ...]]:
    def parse(response: Json) -> tuple[Alarm, ...]:
        return tuple(Alarm(int(a.get("memberID", 0)), str(a["alarm"])) for a in response.get("alarms", ()))

    return Request(ALARMS, {"action": "GET"}, parse)


def log_in(user: str, password: str) -> Request[str]:
    body = {"name": user, "password": password}
    return Request("auth/authenticate", body, lambda response: str(response["token"]))


def watch(prefix: str, store_version: int) -> WatchRequest:
    """Build the request that watches a prefix from a store version on.

    Its `parse` is for one message of the response. etcd sends all events of a store version in one message.
    """
    body = {"create_request": {**_select_keys(prefix, prefix=True), "start_revision": str(store_version)}}
    return Request("watch", body, lambda message: tuple(_parse_event(event) for event in message.get("events", ())))


def parse_error(body: Json) -> tuple[int, str]:
    """Return gRPC's code (2, unknown, if there is none) and the text of an error. The text is "" if etcd sent
    none."""
    error = body.get("error")
    if isinstance(error, Mapping):  # in a stream; etcd 3.6 has renamed the code
        code = error.get("grpc_code", error.get("code"))
        text = error.get("message")
    else:
        code = body.get("code")
        text = body.get("message") or error
    return code if isinstance(code, int) else 2, text if isinstance(text, str) else ""


def _select_keys(key: str, *, prefix: bool = False) -> dict[str, Any]:
    """Build the part of a request that selects one key, or all keys under a prefix."""
    # Keys are UTF-8. Other bytes, which another program may have written, survive the round trip.
    raw = key.encode("utf-8", "surrogateescape")
    if not prefix:
        return {"key": _encode(raw)}
    return {"key": _encode(raw or b"\0"), "range_end": _encode(get_range_end(raw))}


def _build_put(op: Put) -> Json:
    return {**_select_keys(op.key), "value": _encode(op.value), "lease": str(op.lease)}


def _build_op(op: Op) -> Json:
    if isinstance(op, Put):
        return {"request_put": _build_put(op)}
    kind = "request_range" if isinstance(op, Get) else "request_delete_range"
    return {kind: _select_keys(op.key, prefix=op.prefix)}


def _build_compare(compare: Compare) -> Json:
    operand = compare.operand
    target = compare.target
    field = {"MOD": "mod_revision", "CREATE": "create_revision"}.get(target, target.lower())
    return {
        **_select_keys(compare.key, prefix=compare.prefix),
        "target": target,
        "result": compare.result,
        field: _encode(operand) if isinstance(operand, bytes) else str(operand),
    }


def _encode(data: bytes) -> str:
    return b64encode(data).decode("ascii")


def _parse_event(event: Json) -> KeyEvent:
    kv = _parse_key_value(event["kv"])
    return KeyEvent(kv.key, kv.mod_revision, None if event.get("type") == "DELETE" else kv)


def _parse_key_value(kv: Json) -> KeyValue:
    return KeyValue(
        key=b64decode(kv["key"]).decode("utf-8", "surrogateescape"),
        value=b64decode(kv.get("value", "")),
        create_revision=int(kv.get("create_revision", 0)),
        mod_revision=int(kv["mod_revision"]),
        version=int(kv.get("version", 0)),
        lease=int(kv.get("lease", 0)),
    )


def _parse_key_values(response: Json) -> tuple[KeyValue, ...]:
    return tuple(_parse_key_value(kv) for kv in response.get("kvs", ()))


def _parse_store_version(response: Json) -> int:
    return int(response["header"]["revision"])
