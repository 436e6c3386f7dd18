"""The functional checks of the deployment guides: health, a completion, and the same prompt again from the cache.

A chat goes through the router, as clients send it, or else the request that fits the model. An idle router always
selects the same ranks, so every rank also gets a test request directly, a decode rank through a prefill rank.

For the external cache, one rank gets a prompt of several blocks, and then the others get the same one: a rank that
has it in its own cache would not query the external one. A rank that is alone in its group gets the prompt twice.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import TYPE_CHECKING, Protocol

import aiohttp

from yrnode.checks.http import describe_request_error, send_request
from yrnode.explain.status.cache_stats import CacheCounts, sum_counts
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.programs.vllm.client import completion
from yrnode.programs.vllm.client.cache_counters import read_cache_counts
from yrnode.programs.vllm.client.completion import (
    MIN_ONE_TOKEN,
    ModelServer,
    Prompt,
    create_short_prompt,
    evaluate_completion,
    request_completion,
    request_token,
)
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.programs.vllm.client.handshake import NO_HANDSHAKE, send_test_request
from yrnode.programs.vllm.client.server_kinds import CHAT, COMPLETION, ENCODER
from yrnode.store.http_responses import open_session
from yrnode.timing import run_with_timeout

if TYPE_CHECKING:
    from yrnode.interface.commands import VerificationJson, VerifiedRankJson, VerifiedRatesJson

NOT_CONFIGURED = "not configured"
NOT_REACHED = "node not reached"
UNTESTABLE = f"not tested: {NO_HANDSHAKE}"
TIMEOUT_S = 60.0
LONG_PROMPT_TIMEOUT_S = 20.0
TIMED_OUT = "long prompt timed out"
STORE_DELAYS_S = (0.3, 1.0, 3.0)
"""vLLM stores prompts in the external cache asynchronously. Each attempt uses a new prompt and waits longer."""
CHAT_TOKENS = 8
SEED_BITS = 56


@dataclass(frozen=True)
class PromptResult:
    """`is_answered`: the rank has computed the prompt. It may also reject it without an `error`."""

    is_answered: bool = False
    error: str = ""


class RankTester(Protocol):
    """The steps of the verification for one rank, of this node or of another."""

    @property
    def group(self) -> str: ...

    async def check(self) -> RankReport: ...

    async def read_counts(self) -> CacheCounts | None: ...

    async def send_prompt(self, seed: int) -> PromptResult: ...


@dataclass(frozen=True)
class RankToVerify:
    """The `RankTester` of a rank on this node. `prompt_words`: length of a long prompt. `prefill_servers`: through
    which a decode rank is tested."""

    name: str
    group: str
    server: ModelServer
    uses_external_cache: bool
    prompt_words: int
    prefill_servers: tuple[ModelServer, ...] = ()

    async def check(self) -> RankReport:
        """Read its health, and request a completion."""
        async with _open_session() as http:
            return await _check_rank(http, self)

    async def read_counts(self) -> CacheCounts | None:
        async with _open_session() as http:
            return await read_cache_counts(http, self.server.url, self.server.ranks)

    async def send_prompt(self, seed: int) -> PromptResult:
        """Send the long prompt of this seed, or a shorter one if the model rejects it."""
        try:
            async with _open_session() as http:
                status = await _send_long_prompt(http, self, seed)
        except asyncio.TimeoutError:
            return PromptResult(error=TIMED_OUT)
        except aiohttp.ClientError as e:
            return PromptResult(error=f"long prompt: {describe_request_error(e)}")
        return PromptResult(status == 200, f"long prompt: HTTP {status}" if status >= 500 else "")


@dataclass(frozen=True)
class RankReport:
    """The result of one rank. `counts`: tokens, counted while it received the long prompts, which a decode
    rank does not get, and neither one that `generates` no text."""

    name: str
    health: str
    completion: str
    uses_external_cache: bool = False
    counts: CacheCounts = field(default_factory=CacheCounts)
    is_decode: bool = False
    generates: bool = True
    group: str = ""

    def redact(self, redact: Callable[[str], str]) -> RankReport:
        """Its texts have responses of other programs."""
        return replace(self, health=redact(self.health), completion=redact(self.completion))

    @property
    def gets_long_prompts(self) -> bool:
        return self.generates and not self.is_decode

    @property
    def passed(self) -> bool:
        return self.health == "ok" and self.completion in ("ok", UNTESTABLE)

    @property
    def external_hits(self) -> int | str:
        """Tokens, or "not configured"."""
        return int(self.counts.external_hits) if self.uses_external_cache else NOT_CONFIGURED

    @property
    def external_queries(self) -> int | str:
        return int(self.counts.external_queries) if self.uses_external_cache else NOT_CONFIGURED

    def to_dict(self) -> VerifiedRankJson:
        return {
            "health": self.health,
            "completion": self.completion,
            "local_hits": int(self.counts.local_hits),
            "local_queries": int(self.counts.local_queries),
            "external_hits": self.external_hits,
            "external_queries": self.external_queries,
            "hit_rates": _get_hit_rates(self.counts),
        }


@dataclass(frozen=True)
class VerificationReport:
    """`router`: "ok", "not configured", or the error of a completion through the router. `cluster_ranks`: the
    number of ranks on all nodes. `gaps`: by node, why it was not reached."""

    ranks: tuple[RankReport, ...]
    router: str = NOT_CONFIGURED
    cluster_ranks: int = 0
    gaps: Mapping[str, str] = field(default_factory=dict)

    @property
    def tested_ranks(self) -> int:
        return sum(rank.health != NOT_REACHED for rank in self.ranks)

    @property
    def is_cache_tested(self) -> bool:
        """Whether a rank got a prompt that another one of its group had stored in the external cache."""
        groups = Counter(r.group for r in self.ranks if r.uses_external_cache and r.gets_long_prompts and r.passed)
        return any(count > 1 for count in groups.values())

    @property
    def completion(self) -> bool:
        return bool(self.ranks) and all(r.passed for r in self.ranks)

    @property
    def external_hits(self) -> int | str:
        """Tokens found in the external cache, or "not configured" if no rank uses one."""
        hits = [r.external_hits for r in self.ranks if isinstance(r.external_hits, int)]
        return sum(hits) if hits else NOT_CONFIGURED

    @property
    def passed(self) -> bool:
        """The router and every rank work, and the external cache had hits if it was tested."""
        if self.router not in ("ok", NOT_CONFIGURED) or self.gaps or not all(r.passed for r in self.ranks):
            return False
        return not self.is_cache_tested or self.external_hits != 0

    def to_dict(self) -> VerificationJson:
        return {
            "good": self.passed,
            "router": self.router,
            "completion": self.completion,
            "external_cache_hits": self.external_hits,
            "hit_rates": _get_hit_rates(sum_counts(r.counts for r in self.ranks)),
            "ranks": {r.name: r.to_dict() for r in self.ranks},
            "tested_ranks": self.tested_ranks,
            "cluster_ranks": self.cluster_ranks,
            "external_cache_tested": self.is_cache_tested,
            "gaps": dict(self.gaps),
        }


def _get_hit_rates(counts: CacheCounts) -> VerifiedRatesJson:
    return {
        "local": counts.local_hit_rate,
        "external": counts.external_hit_rate,
        "effective": counts.effective_hit_rate,
    }


async def verify_ranks(ranks: Sequence[RankTester], *routers: ModelServer) -> VerificationReport:
    """Check every rank, and every router for each model. Their errors are part of the report."""
    reports = list(await asyncio.gather(*(rank.check() for rank in ranks)))
    for group in dict.fromkeys(rank.group for rank in ranks):
        eligible = (at for at, report in enumerate(reports) if report.passed and report.gets_long_prompts)
        if members := {at: ranks[at] for at in eligible if ranks[at].group == group}:
            await _check_cache(members, reports)
    async with _open_session() as http:
        router_result = await _check_routers(http, routers) if routers else NOT_CONFIGURED
    return VerificationReport(tuple(reports), router_result)


def _open_session() -> aiohttp.ClientSession:
    return open_session(ServerConnector(), TIMEOUT_S)


async def _check_routers(http: aiohttp.ClientSession, routers: Sequence[ModelServer]) -> str:
    has_several_urls = len({router.url for router in routers}) > 1
    has_several_models = len({router.model for router in routers}) > 1
    errors = []
    for router in routers:
        if (result := await _check_router(http, router)) != "ok":
            labels = compress((router.url, router.model), (has_several_urls, has_several_models))
            errors.append(": ".join((*labels, result)))
    return "; ".join(errors) or "ok"


async def _check_router(http: aiohttp.ClientSession, router: ModelServer) -> str:
    prompt = create_short_prompt(**MIN_ONE_TOKEN)
    try:
        answer = await request_completion(http, router, prompt, CHAT_TOKENS, chat=True)
        result = evaluate_completion(*answer, by_router=True, kind=ENCODER if router.is_encoder else COMPLETION)
        if result.measurements.get("refused"):
            # The model may have no chat template, or be of another kind.
            result = await request_token(http, router, prompt, by_router=True)
    except (aiohttp.ClientError, asyncio.TimeoutError) as e:
        return describe_request_error(e)
    return _describe(result)


def _describe(result: CheckResult) -> str:
    return "ok" if result.status is CheckStatus.OK else result.detail


async def _check_rank(http: aiohttp.ClientSession, rank: RankToVerify) -> RankReport:
    try:
        status, _ = await send_request(http, "GET", f"{rank.server.url}/health")
        health = "ok" if status == 200 else f"HTTP {status}"
        if rank.server.is_decode and not rank.prefill_servers:
            result = UNTESTABLE
        else:
            prefill_servers = random.sample(rank.prefill_servers, len(rank.prefill_servers))
            result = _describe(await send_test_request(http, rank.server, prefill_servers, TIMEOUT_S))
    except (aiohttp.ClientError, asyncio.TimeoutError) as e:
        health = describe_request_error(e)
        result = "not tested"
    report = RankReport(rank.name, health, result, rank.uses_external_cache, is_decode=rank.server.is_decode)
    return replace(report, generates=rank.server.generates, group=rank.group)


async def _check_cache(members: Mapping[int, RankTester], reports: list[RankReport]) -> None:
    """Send every member a long prompt that another one has stored, or its own again if it is alone.

    `members`: by the position of their report, which is updated.
    """

    async def send_prompt(at: int, seed: int) -> int | None:
        """Return the seed if the prompt was answered. A rank that has failed gets no more prompts."""
        result = await members[at].send_prompt(seed) if reports[at].passed else PromptResult()
        if result.error:
            reports[at] = replace(reports[at], completion=result.error)
        return seed if result.is_answered else None

    first, *others = members
    before = {at: await rank.read_counts() for at, rank in members.items()}
    for delay_s in STORE_DELAYS_S:
        stored = [await send_prompt(at, secrets.randbits(SEED_BITS)) for at in (first, *others[:1])]
        await asyncio.sleep(delay_s)
        seeds = {first: stored[-1], **dict.fromkeys(others, stored[0])}
        await asyncio.gather(*(send_prompt(at, seed) for at, seed in seeds.items() if seed is not None))
        for at, rank in members.items():
            old = before[at]
            new = await rank.read_counts()
            report = reports[at]
            counts = (new.subtract(old) if old and new else None) or CacheCounts()
            if report.completion == TIMED_OUT:
                long = "prompts with external cache hits" if counts.external_hits else "long prompts"
                report = replace(report, completion=f"{long} time out, short ones are answered")
            reports[at] = replace(report, counts=counts)
        if not others or all(reports[at].external_hits != 0 or not reports[at].passed for at in members):
            break


async def _send_long_prompt(http: aiohttp.ClientSession, rank: RankToVerify, seed: int) -> int:
    """Return the HTTP status of the last attempt."""
    for prompt in completion.create_long_prompts(rank.prompt_words, seed):
        request = request_completion(http, rank.server, Prompt(prompt), 2, chat=rank.server.kind is CHAT)
        status, _ = await run_with_timeout(request, LONG_PROMPT_TIMEOUT_S)
        if status != 400:
            break
    return status
