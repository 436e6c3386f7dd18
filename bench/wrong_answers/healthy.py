"""Run the check `answers` many times at once and without a pause, to count its alarms for a healthy model."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import aiohttp

from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.vllm.checks.answer_records import AnswerRecords
from yrnode.programs.vllm.checks.answer_requests import Answer
from yrnode.programs.vllm.checks.answers import AnswersCheck
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client.completion import ModelServer, Prompt, request_completion

CHECKS = 8
CHAT_TOKENS = 64


async def count_outcomes(spec: CheckSpec, saved: Path, probes: int, chats: int) -> Counter[str]:
    """Count the outcomes and alarms. `saved`: the calibration. `chats`: of clients, at all times."""
    counts = Counter[str]()

    class CountingCheck(AnswersCheck):
        async def send_kind(self, subject: CheckSubject, kind: str) -> Answer:
            answer = await super().send_kind(subject, kind)
            counts.update(("probes", answer.outcome.value))
            return answer

    async def run_check(context: CheckContext) -> None:
        check = CountingCheck(replace(spec, params={**spec.params, "idle_s": 0.0}), context)
        while counts["probes"] < probes:
            result = await check.probe(CheckSubject("rank", "", None))
            counts["alarms"] += result.status is CheckStatus.FAIL
            await asyncio.sleep(0.01)

    async def run_client(http: aiohttp.ClientSession) -> None:
        server = ModelServer(spec.params["url"], spec.params["model"], "")
        while counts["probes"] < probes:
            prompt = Prompt(f"Tell a story about {counts['probes']} sheep.", {"ignore_eos": True})
            await request_completion(http, server, prompt, CHAT_TOKENS, chat=True)

    async with aiohttp.ClientSession() as http:
        shared = {RankContext: RankContext(answer_records=AnswerRecords(saved))}
        context = CheckContext(http, cast(Any, None), lambda: 0.0, shared=shared)
        await asyncio.gather(*(run_check(context) for _ in range(CHECKS)), *(run_client(http) for _ in range(chats)))
    return counts
