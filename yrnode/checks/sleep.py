"""Find out whether an operator has put the engines of a server to sleep, or has paused them."""

from __future__ import annotations

from dataclasses import replace

from yrnode.checks.check_context import Check, CheckTarget
from yrnode.checks.engine_metrics import READ_ERRORS
from yrnode.checks.http import describe_request_error, read_page
from yrnode.model.check_result import CheckResult, ok, unknown
from yrnode.store.http_responses import parse_json
from yrnode.store.http_transport import run_with_timeout

_STATES = {"is_sleeping": "asleep until POST /wake_up", "is_paused": "paused until POST /resume"}
"""By the name of the route and of its key."""
WAIT_SHARE = 0.8


class SleepCheck(Check):
    """params: `url`, `ranks` (only with several engines). measurements: `asleep`. It never fails."""

    _state = ""

    async def probe(self, target: CheckTarget) -> CheckResult:
        try:
            self._state = await run_with_timeout(self._read_state(), WAIT_SHARE * self.spec.timeout_s)
        except READ_ERRORS as e:
            # The engine answers this request, and is busy for long while it wakes up.
            if not self._state:
                return unknown(f"/is_sleeping: {describe_request_error(e)}")
        for engine in (None, *self.params.get("ranks", ())):
            self.get_activity(replace(target, engine=engine)).is_asleep = bool(self._state)
        return ok(self._state, asleep=1) if self._state else ok("awake")

    async def _read_state(self) -> str:
        for name, state in _STATES.items():
            page = await read_page(self.context.http, f"{self.params['url']}/{name}")
            if page and parse_json(page)[name]:
                return state
        return ""
