"""Convert the records of format 1, which were the same on disk and in etcd. A damaged one raises one of DAMAGE."""

from __future__ import annotations

from typing import Any

from yrnode.model.cluster import Fence, OperatorRequest
from yrnode.model.group import GroupRecord
from yrnode.model.limits import DAY_S, truncate_text
from yrnode.store.codec import load_record

DAMAGE = (KeyError, TypeError, ValueError, AttributeError, OverflowError)

_STATES = {"stop": "stopping", "go": "running", "failed": "failed"}
_REASONS = {
    "check": "check-failed",
    "hang": "hung",
    "damaged": "data-corrupted",
    "member": "etcd-membership",
    "store": "etcd-data-lost",
    "memory": "insufficient-memory",
    "worker": "worker-restarted",
    "clock": "clock-changed",
    "residue": "leftovers",
    "proven": "ready",
    "gone": "stopped",
}


def convert_reason(reason: str, text: str) -> str:
    if reason == "store" and "the ring has lost" in text:
        return "ring-lost"
    return _REASONS.get(reason, reason)


def convert_group_record(old: Any) -> GroupRecord:
    """Convert a group record of format 1.

    The result depends on nothing else, so that all nodes and etcd have equal records again.

    It has no revision. The group gets the cluster's first one.
    """
    cause = old["cause"]
    new = {
        "generation": old["n"],
        "state": _STATES[old["stage"]],
        "cause": {
            "reason": convert_reason(cause["reason"], cause["text"]),
            "message": truncate_text(cause["text"]),
            "detail": truncate_text(cause["evidence"]),
            "component": cause["component"],
            "node": old.get("by", "") if cause["component"] else "",
        },
        "failures": old["fails"],
        "backoff_s": min(old.get("backoff_s", 0.0), DAY_S),
        "rpc_port": old.get("rpc_port"),
        "etcd_data_id": old.get("store", ""),
        "nodes": old.get("members", ()),
        "written_by": old.get("by", ""),
        "written_at": old.get("at", 0.0),
    }
    return load_record(GroupRecord, new)


def convert_request(old: Any) -> OperatorRequest:
    new = {
        "seq": old["seq"],
        "should_run": old.get("run", True),
        "paused": old.get("paused", False),
        "drain_s": min(old.get("drain_s", 0.0), DAY_S),
    }
    return load_record(OperatorRequest, new | _convert_origin(old))


def convert_fence(old: Any) -> Fence:
    return load_record(Fence, _convert_origin(old))


def _convert_origin(old: Any) -> dict[str, Any]:
    return {
        "requested_by": truncate_text(old.get("by", "")),
        "reason": truncate_text(old.get("why", "")),
        "requested_at": old.get("at", 0.0),
    }
