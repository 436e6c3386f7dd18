"""Find out whether an operator has put the engines of a server to sleep, or has paused them."""

from __future__ import annotations

from yrnode.model.check_params import SleepParams
from yrnode.model.check_result import CheckResult, not_tested, ok, unknown
from yrnode.model.json_text import parse_json
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.programs.vllm.checks.rank_check import RankCheck
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, read_page
from yrnode.util.timing import run_with_timeout

_STATES = {
    "is_sleeping": Message("asleep until POST /wake_up", "休眠中，等待 POST /wake_up"),
    "is_paused": Message("paused until POST /resume", "已暂停，等待 POST /resume"),
}
"""The description of each state, by the name of the route and of its key."""
WAIT_SHARE = 0.8
MAX_WAKE_UP_S = 180.0
"""The engine answers the request for its state, and cannot while it wakes up. After this time it counts as awake."""


class SleepCheck(RankCheck):
    """Reads whether the rank is asleep. Measurements: `asleep`. It never fails."""

    params: SleepParams
    _state = ""
    _read_at = 0.0

    async def probe(self, subject: CheckSubject) -> CheckResult:
        try:
            answers = await run_with_timeout(self._read_answers(), WAIT_SHARE * self.spec.timeout_s)
            self._state = next((_STATES[name] for name in answers if answers[name]), "")
            self._read_at = self.get_time()
            result = (
                ok("awake")
                if answers
                else not_tested(Message("the server does not report whether it sleeps", "服务端不报告休眠状态"))
            )
        except READ_ERRORS as e:
            result = unknown(Message("/is_sleeping: {}", "/is_sleeping：{}", describe_request_error(e)))
            if self.get_time() - self._read_at >= MAX_WAKE_UP_S or self.get_activity(subject).process_stopped:
                self._state = ""
        # The ranks of a group step together, so the others wait for one that sleeps.
        is_asleep = bool(self._state) or self.shared.has_sleeping_rank(self.params["group"])
        for engine in (None, *self.params.get("ranks", ())):
            self.get_engine_activity(subject, engine).is_asleep = is_asleep
        return ok(self._state, asleep=1) if self._state else result

    async def _read_answers(self) -> dict[str, bool]:
        """Return those of the routes that the server offers, up to the first that is true."""
        answers = {}
        for name in _STATES:
            if page := await read_page(self.context.http, f"{self.params['url']}/{name}"):
                answers[name] = parse_json(page)[name]
                if answers[name]:
                    break
        return answers
