"""The probes `cache` and `shared-cache`: a prompt is sent twice, and the second answer counts if it had a hit."""

from __future__ import annotations

import asyncio
import math
from contextlib import nullcontext
from dataclasses import dataclass, field
from random import Random

from yrnode.model.check_params import AnswersParams
from yrnode.policy.ranks.calibration import Outcome
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.vllm.checks.answer_probes import AnswerProbe, create_recall_probe
from yrnode.programs.vllm.checks.answer_requests import Answer, ProbingCheck
from yrnode.programs.vllm.checks.cache_retrieval import STORE_DELAY_S
from yrnode.programs.vllm.client.cache_counters import find_external_hit, find_local_hit, read_rise
from yrnode.programs.vllm.client.own_requests import NoRoom, OwnRequests, Turn
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS, Hit, PromptLength

Sender = tuple[ProbingCheck, CheckSubject]
_UNTESTED = Answer(Outcome.UNTESTED)
_BAD_REQUEST = 400
_UNAVAILABLE = 503


@dataclass
class Recall:
    """One kind of probe, for the ranks of a group on this node. `hit`: of the last probe.

    `senders`: for `shared-cache`, the running check of each engine. `lack_of_room`: why the last probe was not sent.
    """

    length: PromptLength = field(default_factory=PromptLength)
    hit: Hit = Hit.NONE
    lack_of_room: str = ""
    senders: dict[ProbingCheck, CheckSubject] = field(default_factory=dict)
    _sent_at: float = -math.inf
    _sent_words: int = 0

    @property
    def is_tested(self) -> bool:
        return self.length.is_proven and not self.lack_of_room

    @property
    def is_cheap(self) -> bool:
        """Whether it has hits with the first length, so that it can be sent as often as any other kind."""
        return self.is_tested and self.length.worked <= FIRST_WORDS

    def is_due(self, tests: OwnRequests, now: float, period_s: float) -> bool:
        """Whether the next prompt is due.

        A new length is tried at once. After that, a longer prompt is sent as much less often as it costs more.
        """
        length = self.length
        length.resume(now)
        if not length.is_long:
            return True
        is_due = length.words != self._sent_words or now - self._sent_at >= period_s * length.cost
        return is_due and tests.is_free(Turn.LENGTHENED)

    async def send(self, random: Random, first: Sender, second: Sender, is_calibrated: bool) -> Answer:
        """Send the probe.

        The answer is wrong only if the same prompt was answered rightly before. If the hits may be those of clients,
        a wrong answer counts, and a right one if the kind `is_calibrated`.
        """
        check, subject = second
        tests = check.get_activity(subject).tests
        self.lack_of_room = ""
        try:
            async with tests.take_turn(Turn.LENGTHENED) if self.length.is_long else nullcontext():
                return await self._send_twice(random, first, second, is_calibrated)
        except NoRoom as e:
            self.lack_of_room = str(e)
            return _UNTESTED

    async def _send_twice(self, random: Random, first: Sender, second: Sender, is_calibrated: bool) -> Answer:
        check, subject = second
        is_shared = first[0] is not check
        words = self._sent_words = self.length.words
        self._sent_at = check.get_time()
        probe = create_recall_probe(random, words)
        answer = await self._store(first, probe, words)
        if answer.outcome is not Outcome.RIGHT:
            return Answer(Outcome.UNFIT) if answer.outcome is Outcome.WRONG else answer
        await asyncio.sleep(min(STORE_DELAY_S, check.params["idle_s"]) if is_shared else 0)
        before = await check.read_counts()
        answer = await check.send_probe(subject, probe)
        if answer.outcome not in (Outcome.RIGHT, Outcome.WRONG):
            return _UNTESTED if words > FIRST_WORDS else answer
        tokens = answer.tokens or words
        rise = await read_rise(check.read_counts, before, tokens)
        # Without prefix caching, a rank finds its own prompt in the external cache. A connector that only
        # transfers blocks counts lookups too.
        has_external = check.spec.get_params(AnswersParams)["uses_external_cache"]
        is_external = is_shared or (has_external and not (rise and rise.local_queries))
        self.hit = find_external_hit(rise, tokens) if is_external else find_local_hit(rise, tokens)
        counts = self.length.record(words, tokens, self.hit)
        needs_no_proof = answer.outcome is Outcome.WRONG or (is_calibrated and words >= self.length.worked)
        return answer if counts or (self.hit is Hit.POSSIBLE and needs_no_proof) else _UNTESTED

    async def _store(self, sender: Sender, probe: AnswerProbe, words: int) -> Answer:
        check, subject = sender
        if not check.may_send(subject):
            return Answer(Outcome.UNANSWERED)
        try:
            answer = await check.send_probe(subject, probe)
        except asyncio.CancelledError:
            # The engine may have died of the prompt.
            self.length.record_no_answer(words, is_late=False)
            raise
        if answer.tokens:
            check.get_activity(subject).record_prompt_time(answer.tokens, answer.seconds)
        if answer.outcome is Outcome.UNANSWERED:
            self.length.record_no_answer(words, is_late=answer.is_late or answer.status == _UNAVAILABLE)
        if answer.status == _BAD_REQUEST:
            self.length.record_rejection(words)
            return _UNTESTED
        return _UNTESTED if answer.outcome is Outcome.UNANSWERED and words > FIRST_WORDS else answer
