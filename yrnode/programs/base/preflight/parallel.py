"""Run checks of the host at the same time. One that a dead mount or a driver blocks is reported and left behind."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

from yrnode.programs.base.preflight.finding import Finding, HostCheck, PreflightContext

QUICK_TIMEOUT_S = 2.0

NamedChecks = Sequence[tuple[str, HostCheck]]
"""Several programs may use the same name."""


def run_concurrently(checks: NamedChecks, context: PreflightContext, timeout_s: float) -> list[Finding]:
    """Run each check in a thread, and return the findings in the order of the checks. `timeout_s`: for all."""
    return drop_wrong_summaries([finding for found in run_each(checks, context, timeout_s) for finding in found])


def run_each(checks: NamedChecks, context: PreflightContext, timeout_s: float) -> list[list[Finding]]:
    """Run the checks, and return one list of findings for each."""
    message = f"no result within {timeout_s:g} s"
    advice = "look for a mount or a driver that does not respond"
    found = [[Finding.warning(name, message, "", advice).as_unchecked(timed_out=True)] for name, _ in checks]

    def run(index: int) -> None:
        name, check = checks[index]
        try:
            found[index] = check(context)
        except Exception as e:
            found[index] = [
                Finding.warning(name, f"the check itself failed: {e!r}", "", "please report it").as_unchecked()
            ]

    # A thread pool would delay the exit of yrnode until its threads have ended.
    threads = [threading.Thread(target=run, args=(index,), daemon=True) for index in range(len(checks))]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return list(found)


def drop_wrong_summaries(found: Sequence[Finding]) -> list[Finding]:
    reported = {finding.name for finding in found if not finding.is_summary}
    return [finding for finding in found if not (finding.is_summary and finding.name in reported)]
