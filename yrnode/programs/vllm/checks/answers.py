"""Check whether a rank answers rightly, with `answer_probes.py` and the rules of `policy/ranks/calibration.py`.

A new instance gets one probe of each kind at once, and then one in each period. Until the model is calibrated, the
ranks of this node get further rounds. An answer that contradicts the state of its kind begins a confirmation.
The collapse of another group requests a round at once (`policy/ranks/collapses.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from random import Random

from yrnode.model.check_params import AnswersParams
from yrnode.model.check_result import NOT_TESTED, CheckResult, fail, not_tested, ok, unknown
from yrnode.model.message import Message, join_messages
from yrnode.model.spec import CheckSpec
from yrnode.model.text import join_names
from yrnode.policy.ranks import calibration
from yrnode.policy.ranks.calibration import Calibration, Outcome
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.answer_probes import CHAT, PROBES, select_sentences
from yrnode.programs.vllm.checks.answer_requests import STEP_TIMEOUT_FACTOR, Answer, ProbingCheck
from yrnode.programs.vllm.checks.recall import Recall
from yrnode.programs.vllm.client.engine_room import describe_lack_of_room
from yrnode.util.timing import run_with_timeout

# A prompt is sent twice: to the same rank, or first to another one of the group. That is a rank which this node
# checks too, because any other would take the probe for the request of a client.
CACHE = "cache"
SHARED_CACHE = "shared-cache"
MEANING = "meaning"
"""The only kind for a server that rejects all others, as one for embeddings does."""
COLLAPSE_KINDS = 2
"""So many broken `_MODEL_KINDS` are a collapse."""
_MODEL_KINDS = frozenset(PROBES) - {CHAT}
"""The chat does not count, because a restart does not cure its template."""
_CACHE_KINDS = frozenset((CACHE, SHARED_CACHE))
"""One of these is a collapse by itself: the same prompt was answered rightly without the cache."""
RETRY_PAUSE_S = 5.0
"""The pause before a requested round is repeated, because it has shown nothing."""
ROUND_PAUSE_S = 2.0
"""The pause between two rounds of a calibration, for each node of the group."""
FIRST_ROUND_ATTEMPTS = 3
"""A rollout waits for the first round, which is repeated if a probe gets no answer."""


def _are_collapse(kinds: Collection[str]) -> bool:
    """Whether wrong answers of these kinds mean that the rank has collapsed."""
    return not _CACHE_KINDS.isdisjoint(kinds) or len(_MODEL_KINDS.intersection(kinds)) >= COLLAPSE_KINDS


class AnswersCheck(ProbingCheck):
    """Checks that a rank responds correctly to probes. Measurements: `broken`, `collapsed`, `requested_at`."""

    params: AnswersParams

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._records = self.shared.answer_records
        self._model = self.params["weights"]
        self._random = Random()  # noqa: S311  protects no secret
        self._kinds = [kind for kind in PROBES if kind != CHAT or not self.params["is_prefill"]]
        if not self.server.is_decode:
            self._kinds += [CACHE, SHARED_CACHE] if self.params["shares_cache"] else [CACHE]
        group = self.params["group"]
        self._senders = context.get_shared(Recall, group, SHARED_CACHE).senders
        self._recalls = {kind: context.get_shared(Recall, group, kind) for kind in self._kinds if kind not in PROBES}
        for recall in self._recalls.values():
            recall.length.record_start()
        self._turn = self._random.randrange(len(self._kinds))
        self._broken: list[str] = []
        self._wrong_texts: dict[str, str] = {}
        self._first_rounds_left = FIRST_ROUND_ATTEMPTS
        self._is_answering = True
        self._attempted_request = self._completed_request = -math.inf
        self._is_requested_round = False
        self._was_right = False
        """This instance has given a right answer. The calibration may be that of another one."""

    async def close(self) -> None:
        self._senders.pop(self, None)

    async def probe(self, subject: CheckSubject) -> CheckResult:
        self._senders[self] = subject
        request = self.shared.find_probe_request(self.params["group"])
        if self.may_send(subject) and (kinds := self._select_kinds(subject, request)):
            self._attempted_request = request
            with contextlib.suppress(asyncio.TimeoutError):
                timeout_s = STEP_TIMEOUT_FACTOR * self.params["answer_s"]
                if self._is_conclusive(await run_with_timeout(self._test_kinds(subject, kinds), timeout_s)):
                    self._completed_request = request
            is_done = self._is_answering or self._broken
            self._first_rounds_left = 0 if is_done else max(0, self._first_rounds_left - 1)
            self.save_result(
                unknown(Message("a probe got no response", "有探测请求未得到响应"))
                if self._first_rounds_left
                else self._build_result()
            )
            if not self.shared.is_on_trial(self.params["group"]):
                self._records.save_good(self.params["group"], model=self._model)
        if self._first_rounds_left and self.get_activity(subject).is_asleep:
            return not_tested(Message("it is asleep", "正在休眠"))
        if self._completed_request == -math.inf:
            return self._last
        return replace(self._last, measurements={**self._last.measurements, "requested_at": self._completed_request})

    @property
    def _has_collapsed(self) -> bool:
        return _are_collapse(self._broken)

    def _is_conclusive(self, outcomes: Mapping[str, Outcome]) -> bool:
        """Whether the round itself shows the collapse that the check reports, or that there is none."""
        wrong = [kind for kind, outcome in outcomes.items() if outcome is Outcome.WRONG]
        # A cache may have no further hits, and then nothing contradicts its wrong ones.
        untested = [kind for kind in self._broken if outcomes.get(kind) is Outcome.UNTESTED]
        if _are_collapse([*wrong, *untested]):
            return self._has_collapsed
        right = [kind for kind in _MODEL_KINDS if outcomes.get(kind) is Outcome.RIGHT]
        return len(right) >= COLLAPSE_KINDS and not self._has_collapsed

    def _get_calibrations(self) -> dict[str, Calibration]:
        return {kind: self._records.get_calibration(self._model, kind) for kind in self._kinds}

    def _get_weights(self) -> dict[str, int]:
        """Return the weight of each kind of probe.

        Until a new revision is the good one, it must also pass the kinds of the previous model.
        """
        group = self.params["group"]
        get = self._records.get_calibration
        good = self._records.get_good(group).model if self.shared.is_on_trial(group) else self._model
        return {kind: max(get(self._model, kind).weight, get(good, kind).weight) for kind in self._kinds}

    def _list_calibrated(self) -> list[str]:
        return [kind for kind, weight in self._get_weights().items() if weight >= calibration.REQUIRED_RIGHT]

    def _list_open(self) -> list[str]:
        """Return the kinds that need further rounds. A costly or untested one is calibrated at its own pace."""
        kinds = (kind for kind, own in self._get_calibrations().items() if own.is_open)
        return [kind for kind in kinds if kind not in self._recalls or self._recalls[kind].is_cheap]

    def _select_kinds(self, subject: CheckSubject, request: float) -> list[str]:
        """Return the kinds of which a probe is due. `request`: of `find_probe_request`."""
        calibrations = self._get_calibrations()
        now = self.get_time()
        self._is_requested_round = False
        if self._first_rounds_left:
            return self._begin_instance()
        calibrated = self._list_calibrated()
        in_use = [kind for kind, own in calibrations.items() if kind in calibrated or not own.has_failed]
        if request > self._completed_request and (request > self._attempted_request or self.is_due(RETRY_PAUSE_S)):
            # An uncalibrated kind of the cache may be wrong at any time, and would only prolong the round.
            requested = [kind for kind in in_use if kind in _MODEL_KINDS or kind in _CACHE_KINDS & {*calibrated}]
            if self._has_collapsed or len(_MODEL_KINDS.intersection(requested)) >= COLLAPSE_KINDS:
                self._is_requested_round = True
                return requested
        may_calibrate = self._is_answering and not self._broken and now >= self._records.next_round_at[self._model]
        if may_calibrate and self._list_open() and self._has_room(subject):
            # No other rank begins a round meanwhile.
            self._records.next_round_at[self._model] = now + self.params["idle_s"]
            return in_use
        if not in_use or not self.is_due(self.params["idle_s"]):
            return []
        self._turn += 1
        return [in_use[self._turn % len(in_use)]]

    def _has_room(self, subject: CheckSubject) -> bool:
        """Whether the engine has room for a round of probes.

        A round of probes takes several blocks and seats, which clients may need.
        """
        activity = self.get_activity(subject)
        return not (activity.client_requests and activity.sample and describe_lack_of_room(activity.sample))

    def _begin_instance(self) -> list[str]:
        """Return all kinds. Failed ones are tried again, because the previous instance may have been damaged."""
        failed = {kind: Calibration() for kind, own in self._get_calibrations().items() if own.has_failed}
        self._records.save_calibrations(self._model, failed)
        return self._kinds

    async def _test_kinds(self, subject: CheckSubject, kinds: Sequence[str]) -> dict[str, Outcome]:
        due = [kind for kind in kinds if self._may_send_kind(subject, kind)]
        outcomes = dict(zip(due, await self._send_probes(subject, due), strict=True))
        is_rejected = self._first_rounds_left and set(outcomes.values()) - {Outcome.UNTESTED} == {Outcome.UNFIT}
        if is_rejected and MEANING not in kinds and not self.server.is_decode:
            self._kinds = [MEANING]
            return await self._test_kinds(subject, self._begin_instance())
        self._is_answering = Outcome.UNANSWERED not in outcomes.values()
        weights = {kind: weight for kind, weight in self._get_weights().items() if weight or kind in self._broken}
        if any(outcomes.get(kind) is (Outcome.RIGHT if kind in self._broken else Outcome.WRONG) for kind in weights):
            # Long prompts would delay the verdict on the other kinds.
            long = {kind for kind, recall in self._recalls.items() if recall.length.is_long}
            skipped = {kind for kind in long if outcomes.get(kind) is not Outcome.WRONG and kind not in self._broken}
            if not await self._confirm_kinds(subject, {k: weights[k] for k in weights if k not in skipped}):
                # The wrong answer may be a fault after all, and must not make the calibration fail.
                return outcomes
        if not self._broken:
            self._continue_calibration(outcomes)
        return outcomes

    def _may_send_kind(self, subject: CheckSubject, kind: str) -> bool:
        """Whether this kind of probe may be sent now.

        A rollout waits for the first round, which therefore has no longer prompts.
        """
        if (recall := self._recalls.get(kind)) is None:
            return True
        # A restart may wait for a requested round, however long its prompts are.
        period_s = 0.0 if self._is_requested_round else self.params["idle_s"]
        is_due = recall.is_due(self.get_activity(subject).tests, self.get_time(), period_s)
        return is_due and not (self._first_rounds_left and recall.length.is_long)

    async def _confirm_kinds(self, subject: CheckSubject, weights: Mapping[str, int]) -> bool:
        """Send two probes of each kind, and the others only where they can change its state.

        Return False if the rank has stopped responding meanwhile, as decode does when its prefill group restarts.
        """
        outcomes: dict[str, list[Outcome]] = {kind: [] for kind in weights}
        first = calibration.ALLOWED_MISSES + 1
        for count in (first, calibration.CONFIRMATION_PROBES - first):
            unsettled = [kind for kind in weights if not calibration.is_settled(outcomes[kind], kind in self._broken)]
            batch = [kind for kind in unsettled for _ in range(count)]
            for kind, outcome in zip(batch, await self._send_probes(subject, batch), strict=True):
                outcomes[kind].append(outcome)
        self._broken = calibration.find_broken_kinds(outcomes, weights, self._broken)
        return not any(Outcome.UNANSWERED in found for kind, found in outcomes.items() if kind in PROBES)

    def _continue_calibration(self, outcomes: Mapping[str, Outcome]) -> None:
        changes = {
            kind: own.add(outcomes[kind]) for kind, own in self._get_calibrations().items() if kind in outcomes
        }
        self._records.save_calibrations(self._model, changes)
        if all(kind in outcomes for kind in self._list_open()):
            # The first rounds have no pause, so that an early collapse is noticed.
            is_early = all(own.right < calibration.EARLY_RIGHT for own in changes.values())
            pause_s = 0.0 if is_early else min(ROUND_PAUSE_S, self.params["idle_s"]) * self.params["nodes"]
            self._records.next_round_at[self._model] = self.get_time() + pause_s

    async def _send_probes(self, subject: CheckSubject, kinds: Sequence[str]) -> list[Outcome]:
        """Send a round of probes.

        The long prompts follow the short ones, one at a time, so that they never pile up in the queue.
        """
        short = iter(await asyncio.gather(*(self.send_kind(subject, k) for k in kinds if k not in self._recalls)))
        answers = [await self.send_kind(subject, kind) if kind in self._recalls else next(short) for kind in kinds]
        self._wrong_texts |= {k: a.text for k, a in zip(kinds, answers, strict=True) if a.outcome is Outcome.WRONG}
        self._was_right = self._was_right or any(answer.outcome is Outcome.RIGHT for answer in answers)
        return [answer.outcome for answer in answers]

    async def send_kind(self, subject: CheckSubject, kind: str) -> Answer:
        """Send a new probe."""
        if kind in PROBES:
            return await self.send_probe(subject, PROBES[kind](self._random))
        if kind == MEANING:
            return await self.send_sentences(subject, select_sentences(self._random))
        senders = self._senders if kind == SHARED_CACHE else {}
        others = [(check, its) for check, its in senders.items() if check is not self]
        # Prompts that wait for a lost cache keep their blocks.
        if self.get_activity(subject).lost_retrievals or (kind == SHARED_CACHE and not others):
            return Answer(Outcome.UNANSWERED)
        first = self._random.choice(others) if others else (self, subject)
        is_calibrated = kind in self._broken or kind in self._list_calibrated()
        return await self._recalls[kind].send(self._random, first, (self, subject), is_calibrated)

    def _build_result(self) -> CheckResult:
        if self._broken:
            detail = Message("wrong answers to probes of kind {}", "{} 类探测的回答有误", join_names(self._broken))
            # A wrong cache hit may continue the text of a user.
            if self._broken[0] not in _CACHE_KINDS:
                detail += Message(", such as {!r}", "，例如 {!r}", self._wrong_texts.get(self._broken[0], "")[:80])
            if _CACHE_KINDS.issuperset(self._broken):
                detail += Message(", only when the prompt comes from the cache", "，仅在提示词命中缓存时出现")
            return fail(detail, broken=len(self._broken), collapsed=self._has_collapsed)
        calibrations = self._get_calibrations()
        untested = {
            kind: recall.lack_of_room or recall.length.describe(recall.hit)
            for kind, recall in self._recalls.items()
            if kind in calibrations and not recall.is_tested and not calibrations[kind].has_failed
        }
        calibrated = [kind for kind in self._list_calibrated() if kind not in untested]
        others = {kind: own for kind, own in calibrations.items() if kind not in calibrated and kind not in untested}
        calibrating = [kind for kind, own in others.items() if own.is_open]
        done = min((others[kind].right for kind in calibrating), default=0)
        states = {
            Message("calibrated", "已校准"): calibrated,
            Message("calibrating ({} of {})", "校准中（{} / {}）", done, calibration.REQUIRED_RIGHT): calibrating,
            Message("unknown, because the model has not passed them", "未知（模型从未通过这些探测）"): [
                kind for kind in others if kind not in calibrating
            ],
        }
        parts = [Message("{}: {}", "{}：{}", state, join_names(kinds)) for state, kinds in states.items() if kinds]
        detail = join_messages(
            "; ",
            (
                *parts,
                *(Message("{}: {}{}", "{}：{}{}", kind, NOT_TESTED, reason) for kind, reason in untested.items()),
            ),
        )
        has_right_answers = calibrated or any(others[kind].right for kind in calibrating)
        if not has_right_answers:
            return unknown(detail, passes_gate=True)
        return (
            ok(detail)
            if self._was_right
            else not_tested(Message("it has answered no probe yet; {}", "尚未回答任何探测；{}", detail))
        )
