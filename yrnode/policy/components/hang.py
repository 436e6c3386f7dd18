"""Detect components whose process runs, but does not work. `delivery.py` judges the engines of ranks.

A restart always needs two checks that fail together. One alone may have a harmless cause: a file that does not change
may be on a full disk, a slow answer may come from a busy server, and a stopped process may be in a debugger.
"""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.snapshot import ComponentView

CORROBORATING_CHECKS: dict[str, tuple[tuple[CheckName, CheckName], ...]] = {
    "etcd": (("process", "read"),),
    "worker": (("liveness", "process"), ("liveness", "kv")),
    "rank": (("process", "health"),),
    "router": (("process", "health"),),
}
"""By kind of component: a check that has reached its failure threshold, and another that fails now."""


def find_hang(component: ComponentView) -> Cause | None:
    """Return why the running instance hangs, if it does."""
    for first, second in CORROBORATING_CHECKS.get(component.spec.kind, ()):
        both_fail = component.has_failed(first) and component.fails_now(second)
        # If the liveness file cannot be written, the worker is not to blame.
        is_to_blame = first != "liveness" or "stale_s" in component.get_result(first).measurements
        if both_fail and is_to_blame and component.may_restart_for(first, second):
            detail = f"{component.get_result(first).detail}; {component.get_result(second).detail}"
            return Cause(Reason.HUNG, f"hangs: checks {first} and {second} fail together", detail, component.name)
    return None
