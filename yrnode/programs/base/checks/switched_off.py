"""Takes the place of a check that must send no test request."""

from __future__ import annotations

from yrnode.model.check_result import CheckResult, ok
from yrnode.programs.base.checks.check_context import Check, CheckSubject


class SwitchedOffCheck(Check):
    """It passes, so that a start completes and an earlier failure ends.

    measurements: `refused`, because a hang must be found without test requests, as with a server that rejects them.
    """

    async def probe(self, subject: CheckSubject) -> CheckResult:
        return ok(f"not tested: {self.spec.off_reason}", refused=1)
