"""The functional checks of the deployment guides: health, a completion, and the same prompt again from the cache.

A chat goes through the router, as clients send it, or else the request that fits the model. An idle router always
selects the same ranks, so every rank also gets a test request directly, a decode rank through a prefill rank.
Then the ranks get long prompts (`cache_verification.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import TYPE_CHECKING, Protocol

import aiohttp

from yrnode.explain.status.cache_stats import CacheCounts, sum_counts
from yrnode.injected.middleware.cache_salts import FIELD, derive_salt
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.json_text import decode_body
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.vllm.client import completion
from yrnode.programs.vllm.client.cache_counters import read_cache_counts
from yrnode.programs.vllm.client.cache_verification import (
    TIMED_OUT,
    UNAVAILABLE,
    CacheVerification,
    Member,
    PromptReceiver,
    PromptResult,
)
from yrnode.programs.vllm.client.completion import (
    MIN_ONE_TOKEN,
    ModelServer,
    create_short_prompt,
    evaluate_completion,
    request_completion,
    request_token,
)
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.programs.vllm.client.decode_tests import send_test_request
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, EngineSample, read_engines, read_load
from yrnode.programs.vllm.client.engine_room import describe_lack_of_room
from yrnode.programs.vllm.client.handshake import NO_HANDSHAKE
from yrnode.programs.vllm.client.server_kinds import CHAT, COMPLETION, ENCODER
from yrnode.store.http_responses import open_session
from yrnode.util.timing import run_with_timeout

if TYPE_CHECKING:
    from yrnode.interface.commands import VerificationJson, VerifiedRankJson, VerifiedRatesJson

NOT_CONFIGURED = "not configured"
NOT_REACHED = "node not reached"
UNTESTABLE = f"not tested: {NO_HANDSHAKE}"
"""Nodes exchange it as a code, also during an upgrade, so it cannot change."""
TIMEOUT_S = 60.0
METRICS_TIMEOUT_S = 10.0
CHAT_TOKENS = 8


class RankTester(PromptReceiver, Protocol):
    """The steps of the verification for one rank, of this node or of another."""

    async def check(self) -> RankReport: ...


@dataclass(frozen=True)
class BlockSharing:
    """With which groups a group shares blocks.

    Groups with the same `key` find each other's blocks. `doubt`: why even the ranks of one group may not.
    """

    key: object
    doubt: str = ""


@dataclass(frozen=True)
class RankToVerify:
    """The `RankTester` of a rank on this node. `prefill_servers`: through which a decode rank is tested.
    `not_tested`: as in `ComponentSpec`. `has_own_keys`: as in `RankReport`."""

    name: str
    group: str
    server: ModelServer
    uses_external_cache: bool
    prefill_servers: tuple[ModelServer, ...] = ()
    not_tested: str = ""
    has_own_keys: bool = False

    async def check(self) -> RankReport:
        """Read its health, and request a completion."""
        async with _open_session() as http:
            return await _check_rank(http, self)

    async def read_counts(self) -> CacheCounts | None:
        async with _open_session() as http:
            return await read_cache_counts(http, self.server.url, self.server.ranks)

    async def send_prompt(self, seed: int, words: int, timeout_s: float) -> PromptResult:
        # With this salt, ranks share the prompt's blocks even if their API keys have separate caches.
        prompt = replace(completion.create_long_prompt(words, seed), fields={FIELD: derive_salt("", "verification")})
        try:
            async with _open_session() as http:
                if reason := await _find_lack_of_room(http, self.server, prompt.text):
                    return PromptResult(withheld=reason)
                request = request_completion(http, self.server, prompt, 2, chat=self.server.kind is CHAT)
                status, body = await run_with_timeout(request, timeout_s)
        except asyncio.TimeoutError:
            return PromptResult(error=TIMED_OUT)
        except aiohttp.ClientError as e:
            return PromptResult(error=f"long prompt: {describe_request_error(e)}")
        error = UNAVAILABLE if status == 503 else ""
        if status >= 500 and not error:
            error = f"long prompt: {completion.describe_response(status, body)}"
        return PromptResult(status == 200, error, completion.count_prompt_tokens(body) or words)


@dataclass(frozen=True)
class RankReport:
    """The result of one rank. `counts`: tokens, counted while it received the long prompts, which a decode
    rank does not get, and neither one that `generates` no text. `external_cache`: the result of its test.
    `withheld`: why a long prompt was not sent to it. `logged_errors`: by feature that fails."""

    name: str
    health: str
    completion: str
    uses_external_cache: bool = False
    counts: CacheCounts = field(default_factory=CacheCounts)
    is_decode: bool = False
    generates: bool = True
    group: str = ""
    external_cache: str = ""
    not_tested: str = ""
    withheld: str = ""
    has_missed: bool = False
    """It has not found a prompt in the external cache that had to be there."""
    logged_errors: Mapping[str, str] = field(default_factory=dict)
    has_own_keys: bool = False
    """Its keys identify its model, so it shares no blocks with a rank without the cache plug-in."""

    def redact(self, redact: Callable[[str], str]) -> RankReport:
        """Redact its texts, which have responses of other programs."""
        return replace(self, health=redact(self.health), completion=redact(self.completion))

    @property
    def gets_long_prompts(self) -> bool:
        return self.generates and not self.is_decode

    @property
    def passed(self) -> bool:
        return self.health == "ok" and self.completion in ("ok", UNTESTABLE)

    @property
    def external_hits(self) -> int | str:
        """The tokens found in the external cache, or "not configured"."""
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
            "external_cache": self.external_cache,
            "not_tested": self.not_tested,
            "long_prompt_withheld": self.withheld,
            "logged_errors": dict(self.logged_errors),
        }


@dataclass(frozen=True)
class VerificationReport:
    """The results of `yrnode verify`.

    `router`: "ok", "not configured", or the error of a completion through the router. `cluster_ranks`: the number of
    ranks on all nodes. `gaps`: by node, why it was not reached.
    """

    ranks: tuple[RankReport, ...]
    router: str = NOT_CONFIGURED
    cluster_ranks: int = 0
    gaps: Mapping[str, str] = field(default_factory=dict)

    @property
    def tested_ranks(self) -> int:
        return sum(rank.health != NOT_REACHED for rank in self.ranks)

    @property
    def is_cache_tested(self) -> bool:
        """Whether a rank has found a prompt of another one in the external cache, or had to."""
        return any(rank.external_cache == "ok" or rank.has_missed for rank in self.ranks)

    @property
    def completion(self) -> bool:
        return bool(self.ranks) and all(r.passed for r in self.ranks)

    @property
    def external_hits(self) -> int | str:
        """The tokens found in the external cache, or "not configured" if no rank uses one."""
        hits = [r.external_hits for r in self.ranks if isinstance(r.external_hits, int)]
        return sum(hits) if hits else NOT_CONFIGURED

    @property
    def passed(self) -> bool:
        """Whether the router and every rank work, and no feature of a rank has missed a hit or logged errors."""
        if self.router not in ("ok", NOT_CONFIGURED) or self.gaps or not all(r.passed for r in self.ranks):
            return False
        return not any(rank.has_missed or rank.logged_errors for rank in self.ranks)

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


async def verify_ranks(
    ranks: Sequence[RankTester], *routers: ModelServer, sharing: Mapping[str, BlockSharing] | None = None
) -> VerificationReport:
    """Check every rank, and every router for each model. Their errors are part of the report.

    `sharing`: by group. One without an entry shares blocks with no other.
    """
    reports = list(await asyncio.gather(*(rank.check() for rank in ranks)))
    sets: dict[tuple[BlockSharing, bool, bool], dict[int, Member]] = {}
    for at, (rank, report) in enumerate(zip(ranks, reports, strict=True)):
        if report.passed and report.gets_long_prompts:
            blocks = (sharing or {}).get(rank.group, BlockSharing(rank.group))
            sets.setdefault((blocks, report.uses_external_cache, report.has_own_keys), {})[at] = Member(rank)
    for (blocks, is_external, _), members in sets.items():
        await CacheVerification(list(members.values()), is_external, blocks.doubt).run()
        for at, m in members.items():
            reports[at] = replace(
                reports[at],
                completion=m.error or "ok",
                counts=m.counts,
                external_cache=m.result,
                withheld=m.withheld,
                has_missed=m.has_missed,
            )
    async with _open_session() as http:
        router_result = await _check_routers(http, routers) if routers else NOT_CONFIGURED
    return VerificationReport(tuple(reports), router_result)


def _open_session() -> aiohttp.ClientSession:
    return open_session(ServerConnector(), TIMEOUT_S)


async def _find_lack_of_room(http: aiohttp.ClientSession, server: ModelServer, text: str) -> str:
    """Return why the server must get no long prompt now."""
    try:
        [sample] = await read_engines(http, server.url, server.ranks, METRICS_TIMEOUT_S)
    except asyncio.TimeoutError:
        return f"its metrics did not arrive within {METRICS_TIMEOUT_S:g} s"
    except READ_ERRORS:
        sample = EngineSample()
    clients = None
    if not sample.has_metrics:
        with contextlib.suppress(*READ_ERRORS):
            clients = await run_with_timeout(read_load(http, server.url), METRICS_TIMEOUT_S)
    return describe_lack_of_room(sample, len(text), clients=clients or 0)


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
        status, body = await send_request(http, "GET", f"{rank.server.url}/health")
        health = "ok" if status == 200 else completion.describe_response(status, decode_body(body))
        if rank.server.is_decode and not rank.prefill_servers:
            result = UNTESTABLE
        else:
            prefill_servers = random.sample(rank.prefill_servers, len(rank.prefill_servers))
            result = _describe(await send_test_request(http, rank.server, prefill_servers, TIMEOUT_S))
    except (aiohttp.ClientError, asyncio.TimeoutError) as e:
        health = describe_request_error(e)
        result = "not tested"
    report = RankReport(rank.name, health, result, rank.uses_external_cache, is_decode=rank.server.is_decode)
    return replace(
        report,
        generates=rank.server.generates,
        group=rank.group,
        not_tested=rank.not_tested,
        has_own_keys=rank.has_own_keys,
    )
