"""Send a prompt whose answer matters to a rank: the base of the checks `answers`, `speed` and `template`."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import aiohttp

from yrnode.policy.ranks.calibration import Outcome
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.vllm.checks.answer_probes import AnswerProbe, is_paraphrase_closer
from yrnode.programs.vllm.checks.rank_check import PromptCheck
from yrnode.programs.vllm.client.completion import (
    ModelServer,
    Prompt,
    count_prompt_tokens,
    request_completion,
    request_embedding,
)
from yrnode.programs.vllm.client.decode_tests import prepare_prompt
from yrnode.programs.vllm.client.handshake import NotTested
from yrnode.programs.vllm.client.own_requests import Turn
from yrnode.programs.vllm.client.server_kinds import FORM_ERRORS
from yrnode.programs.vllm.client.stage_calls import StagePair
from yrnode.util.timing import run_with_timeout

STEP_TIMEOUT_FACTOR = 20
"""The requests of one run of a check may take so many times the timeout of a single one."""
_SAMPLING = {"repetition_penalty": 1, "presence_penalty": 0, "frequency_penalty": 0}
"""The defaults come from the model's files, and would punish the copying that the probes ask for."""
_NO_THINKING = {"chat_template_kwargs": {"enable_thinking": False, "thinking": False}}
_REJECTED = (400, 401, 403, 404, 405, 422, 501)


@dataclass(frozen=True)
class Answer:
    """The outcome of one probe.

    `seconds`: the time of the rank itself, without that of a prefill rank. `is_late`: it is the timeout. `status`: of
    the response, 0 without one. `tokens`: of the prompt, 0 if not known.
    """

    outcome: Outcome
    text: str = ""
    seconds: float = 0.0
    is_late: bool = False
    status: int = 0
    tokens: int = 0


class ProbingCheck(PromptCheck):
    def may_send(self, subject: CheckSubject) -> bool:
        """Whether a probe may be sent.

        The group must be complete: after the death of one vLLM rank, the next request kills the others.
        """
        name = self.params["group"]
        is_ready = self.shared.is_group_ready(name) and not self.shared.describe_other_unready_nodes(name)
        return is_ready and self.get_activity(subject).may_be_probed

    async def send_probe(
        self, subject: CheckSubject, probe: AnswerProbe, other: ModelServer | None = None, **fields: Any
    ) -> Answer:
        """Send one probe, and evaluate its response.

        `other`: gets the probe instead of this rank. `fields`: more keys of the request. Raises NoRoom.
        """
        activity = self.get_activity(subject)
        server = other.with_default_key(self.server) if other else self.attach_owner(activity)
        # A prefill rank may be unable to generate a second token.
        probe = replace(probe, max_tokens=1) if self.params["is_prefill"] else probe
        prompt = Prompt(probe.prompt, {**_SAMPLING, **(_NO_THINKING if probe.is_chat else {}), **fields})
        async with activity.tests.take_turn(Turn.PROBE):
            if not self.may_send(subject):
                return Answer(Outcome.UNANSWERED)
            try:
                async with self._prepare_prompt(subject, server, prompt, probe.is_chat) as prepared:
                    if probe.is_long:
                        await self.require_room(activity, prompt.text)
                    answer = await self._request_answer(server, prepared, probe)
            except NotTested:
                return Answer(Outcome.UNANSWERED)
        if other is None and answer.outcome in (Outcome.RIGHT, Outcome.WRONG):
            activity.record_answer(self.get_time())
        return answer

    async def send_sentences(self, subject: CheckSubject, sentences: Sequence[str]) -> Answer:
        """Send the probe of a model for embeddings. `sentences`: of `select_sentences`."""
        bodies = []
        activity = self.get_activity(subject)
        async with activity.tests.take_turn(Turn.PROBE):
            for sentence in sentences:
                try:
                    request = request_embedding(self.context.http, self.attach_owner(activity), sentence)
                    status, body = await run_with_timeout(request, self.params["answer_s"])
                except (aiohttp.ClientError, asyncio.TimeoutError):
                    return Answer(Outcome.UNANSWERED)
                if status != 200:
                    return _evaluate_error(status)
                bodies.append(body)
        try:
            is_right = is_paraphrase_closer([body["data"][0]["embedding"] for body in bodies])
        except (*FORM_ERRORS, ZeroDivisionError):
            # The canary fails for such vectors.
            return Answer(Outcome.UNANSWERED)
        return Answer(Outcome.RIGHT if is_right else Outcome.WRONG, f"{sentences[0]} = {sentences[2]}")

    def _prepare_prompt(
        self, subject: CheckSubject, server: ModelServer, prompt: Prompt, is_chat: bool
    ) -> AbstractAsyncContextManager[Prompt]:
        """Pass the prompt through prefill if the server is a decode rank.

        Each probe has a prefill rank by chance, so that one damaged rank of several does not break a kind.
        """
        if not server.is_decode:
            return nullcontext(prompt)
        if not (servers := self.list_prefill_servers(subject)):
            raise NotTested("no prefill rank is ready")
        pair = StagePair(secrets.choice(servers).with_default_key(self.server), server)
        return prepare_prompt(self.context.http, pair, self.params["answer_s"], prompt, chat=is_chat)

    async def _request_answer(self, server: ModelServer, prompt: Prompt, probe: AnswerProbe) -> Answer:
        started_at = self.get_time()
        request = request_completion(self.context.http, server, prompt, probe.max_tokens, chat=probe.is_chat)
        try:
            status, body = await run_with_timeout(request, self.params["answer_s"])
        except asyncio.TimeoutError:
            return Answer(Outcome.UNANSWERED, seconds=self.get_time() - started_at, is_late=True)
        except aiohttp.ClientError:
            return Answer(Outcome.UNANSWERED)
        answer = replace(evaluate_answer(probe, status, body), status=status, tokens=count_prompt_tokens(body))
        return replace(answer, seconds=self.get_time() - started_at)


def _evaluate_error(status: int) -> Answer:
    return Answer(Outcome.UNFIT if status in _REJECTED else Outcome.UNANSWERED)


def evaluate_answer(probe: AnswerProbe, status: int, body: Any) -> Answer:
    if status != 200:
        return _evaluate_error(status)
    try:
        choice = body["choices"][0]
        message = choice["message"] if probe.is_chat else {"content": choice["text"]}
        reasoning = message.get("reasoning") or message.get("reasoning_content") or ""
        text = "".join((reasoning, message.get("content") or ""))
        finish_reason = choice["finish_reason"]
    except FORM_ERRORS:
        return Answer(Outcome.UNANSWERED)
    if finish_reason not in ("length", "stop", "tool_calls"):
        return Answer(Outcome.UNANSWERED)
    if probe.accepts(text):
        return Answer(Outcome.RIGHT, text)
    is_thinking = finish_reason == "length" and (reasoning or (probe.is_chat and "<think>" in text))
    return Answer(Outcome.UNFIT if is_thinking else Outcome.WRONG, text)
