"""The check that every component has."""

from __future__ import annotations

from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.process import ProcessCheck
from yrnode.programs.base.program import CheckDescription

PROCESS = CheckDescription(
    name="process",
    create=ProcessCheck,
    passes_if="its main process exists, and is neither stopped nor blocked in the kernel",
)


def build_process_check(*, confirmed_by: tuple[str, ...] = ()) -> CheckSpec:
    """Build the check of a component's process.

    It never restarts alone, because a stopped process may be in a debugger.
    """
    return CheckSpec(
        PROCESS.name,
        period_s=1.0,
        timeout_s=1.0,
        confirmed_by=confirmed_by,
        is_signal=not confirmed_by,
        host_only=True,
    )
