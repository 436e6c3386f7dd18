"""All checks of a rank. `spec/rank_spec.py` has their values."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from yrnode.config.cluster import CheckSettings
from yrnode.model.check_params import PromptParams
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext
from yrnode.programs.base.checks.http import HttpCheck
from yrnode.programs.base.process_check import PROCESS
from yrnode.programs.base.program import CheckDescription
from yrnode.programs.vllm.checks.accepted_keys import AcceptedKeysCheck
from yrnode.programs.vllm.checks.answer_requests import STEP_TIMEOUT_FACTOR
from yrnode.programs.vllm.checks.answers import AnswersCheck
from yrnode.programs.vllm.checks.block_release import BlockReleaseCheck
from yrnode.programs.vllm.checks.cache_retrieval import (
    FIRST_PROMPT_TIMEOUT_S,
    LONGER_TIMEOUT_FACTOR,
    MAX_TIMEOUT_FACTOR,
    CacheRetrievalCheck,
)
from yrnode.programs.vllm.checks.canary import FIRST_CANARY_TIMEOUT_S, CanaryCheck, DecodeCanaryCheck
from yrnode.programs.vllm.checks.chat_template import ChatTemplateCheck
from yrnode.programs.vllm.checks.engine import EngineCheck
from yrnode.programs.vllm.checks.engine_processes import EngineProcessesCheck
from yrnode.programs.vllm.checks.engine_progress import EngineProgressCheck
from yrnode.programs.vllm.checks.handoff import HandoffCheck
from yrnode.programs.vllm.checks.health_generate import HealthGenerateCheck
from yrnode.programs.vllm.checks.per_engine import create_for_each_engine
from yrnode.programs.vllm.checks.plugins import PluginsCheck
from yrnode.programs.vllm.checks.prompt_timing import schedule_prompts
from yrnode.programs.vllm.checks.resume import ResumeCheck
from yrnode.programs.vllm.checks.sleep import SleepCheck
from yrnode.programs.vllm.checks.speed import HURRY_FACTOR, SpeedCheck
from yrnode.programs.vllm.client import decode_tests


def _create_canary(spec: CheckSpec, context: CheckContext) -> Check:
    is_decode = spec.get_params(PromptParams).get("is_decode")
    return create_for_each_engine(DecodeCanaryCheck if is_decode else CanaryCheck, spec, context)


def _configure_canary(check: CheckSpec, _: CheckSettings) -> CheckSpec:
    longest_s = max(check.timeout_s, FIRST_CANARY_TIMEOUT_S)
    if check.get_params(PromptParams)["is_decode"]:
        longest_s = decode_tests.ATTEMPTS * (check.timeout_s + longest_s)
    return schedule_prompts(check, longest_s)


def _configure_cache(check: CheckSpec, _: CheckSettings) -> CheckSpec:
    if check.off_reason is not None:
        return check
    # The first or a late long prompt, and a short one after it.
    timeouts = MAX_TIMEOUT_FACTOR + 2 * LONGER_TIMEOUT_FACTOR + 2
    return schedule_prompts(check, FIRST_PROMPT_TIMEOUT_S + timeouts * check.timeout_s)


def _configure_answers(check: CheckSpec, _: CheckSettings) -> CheckSpec:
    return schedule_prompts(check, STEP_TIMEOUT_FACTOR * check.timeout_s)


def _configure_without_urgency(check: CheckSpec, _: CheckSettings) -> CheckSpec:
    scheduled = schedule_prompts(check, STEP_TIMEOUT_FACTOR * check.timeout_s)
    return replace(scheduled, period_s=check.period_s / HURRY_FACTOR)


# A rank that must get no canary must get no other prompt either.
_describe_prompts = partial(CheckDescription, sends_requests=True, off_with="canary")

CHECKS = (
    PROCESS,
    CheckDescription(
        name="processes", create=EngineProcessesCheck, passes_if="none of its engine processes has exited"
    ),
    CheckDescription(name="health", create=HttpCheck, passes_if="`/health` responds"),
    CheckDescription(
        name="engine", create=EngineCheck, passes_if="its engine processes are not stopped, and use CPU"
    ),
    CheckDescription(
        name="progress",
        create=EngineProgressCheck,
        passes_if="an engine with requests makes progress, and client requests are neither stuck nor failing",
        has_stall_timeout=True,
    ),
    CheckDescription(
        name="generate",
        create=HealthGenerateCheck,
        passes_if="`/health_generate` responds, or does not exist (before vLLM 0.35)",
        sends_requests=True,
    ),
    CheckDescription(
        name="plugins",
        create=PluginsCheck,
        passes_if="no wrapper of `vllm` has dropped [yrnode's plug-ins](../explanation/relay.md#inside-the-rank). "
        "A failure ends only the start of a revision that has never served",
    ),
    CheckDescription(
        name="keys",
        create=AcceptedKeysCheck,
        passes_if="with API keys: it rejects a request without one, and accepts the last key of a list",
    ),
    CheckDescription(
        name="sleep",
        create=SleepCheck,
        passes_if="always. With sleep mode or `VLLM_SERVER_DEV_MODE`, the check reports whether the rank is asleep",
    ),
    CheckDescription(
        name="canary",
        create=_create_canary,
        passes_if="a minimal [test request](#test-requests) gets a response. The first one may take 30 s",
        sends_requests=True,
        # A frozen engine is still restarted if its requests do not move.
        acts_when_off=True,
        configure=_configure_canary,
    ),
    _describe_prompts(
        name="cache",
        create=partial(create_for_each_engine, CacheRetrievalCheck),
        passes_if="with an external cache: a [long prompt](#test-requests) stored by another rank gets a response",
        configure=_configure_cache,
    ),
    _describe_prompts(
        name="answers",
        create=partial(create_for_each_engine, AnswersCheck),
        passes_if="the model responds correctly to easy prompts that it has passed before",
        configure=_configure_answers,
    ),
    _describe_prompts(
        name="speed",
        create=partial(create_for_each_engine, SpeedCheck),
        passes_if="a test request is not several times slower than usual",
        configure=_configure_without_urgency,
    ),
    _describe_prompts(
        name="handoff",
        create=HandoffCheck,
        passes_if="for prefill and decode with `kind: relay`: a prompt [passes both stages](#the-handoff)",
    ),
    CheckDescription(
        name="release",
        create=BlockReleaseCheck,
        passes_if="for the same ranks as `rank.handoff`: the engine has yrnode's plug-in, "
        "and prefill can reach the decode ranks' ports",
    ),
    _describe_prompts(
        name="resume",
        create=ResumeCheck,
        passes_if="behind a [relay](../explanation/relay.md): an interrupted test stream resumes",
    ),
    _describe_prompts(
        name="template",
        create=ChatTemplateCheck,
        passes_if="after a rollout, a test chat is tokenized as it was with the last good revision",
        configure=_configure_without_urgency,
    ),
)
