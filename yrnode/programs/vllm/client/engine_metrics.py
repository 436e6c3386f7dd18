"""Read what a server publishes about its requests and its engines: `/load` and `/metrics`.

Only a fixed list of counters is used, because several others rise while nothing is computed.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import aiohttp

from yrnode.model.json_text import parse_json
from yrnode.model.versions import is_before
from yrnode.programs.base.checks.http import send_request
from yrnode.programs.vllm.client.request_ledger import Counts
from yrnode.store.http_responses import MAX_PAGE_BYTES
from yrnode.util.timing import run_with_timeout

READ_ERRORS = (aiohttp.ClientError, asyncio.TimeoutError, ValueError, KeyError, TypeError, OverflowError)
_RUNNING = b"vllm:num_requests_running{"
_WAITING_REASONS = b"vllm:num_requests_waiting_by_reason{"
_FINISHED = b"vllm:request_success_total{"
_MAX_TOKENS = b"vllm:request_params_max_tokens_bucket{"
_CACHE_CONFIG = b"vllm:cache_config_info{"
_NUMERIC_LABEL = re.compile(rb'[{,](\w+)="(\d+)"')
_HTTP = b"http_requests_total{"


@dataclass(frozen=True)
class EngineSample:
    """One engine at one moment. The gauges of a hung engine keep their last values.

    `flops`: the only counter that rises in a chunked prefill. 0 without `--enable-mfu-metrics`. `answers`: responses
    with status 2xx, also to clients that have left; None if not known. `answered_wait_s`: the sum of all times to a
    first token. `deferred`: those of the waiting requests that wait for a KV transfer. `errors`: `engine_errors`, and
    responses with status 5xx. `has_waiting_reasons`: without them, as in vLLM 0.18, `deferred` is always 0.
    `short_requests`: finished ones for a single token. `cache_tokens`: the size of the KV cache, if it is known.
    """

    has_metrics: bool = False
    tokens: float = 0.0
    flops: float = 0.0
    successes: float = 0.0
    errors: float = 0.0
    engine_errors: float = 0.0
    answers: float | None = None
    answered_wait_s: float = 0.0
    running: int = 0
    waiting: int = 0
    deferred: int = 0
    cache_usage: float = 0.0
    has_waiting_reasons: bool = False
    short_requests: float = 0.0
    cache_tokens: float = math.inf

    @property
    def unfinished(self) -> int:
        return self.running + self.waiting

    def count_rise_since(self, before: EngineSample) -> Counts:
        tokens = self.tokens - before.tokens
        requests = self.successes - before.successes
        # The API server may fail after the engine has finished.
        successes = requests if self.answers is None else min(requests, self.answers - (before.answers or 0))
        short_requests = self.short_requests - before.short_requests
        # Not every kind of request has max_tokens.
        if not self.short_requests and tokens <= requests:
            short_requests = requests
        # A failure in the engine may also be a response with status 5xx.
        engine_errors = self.engine_errors - before.engine_errors
        errors = max(engine_errors, self.errors - before.errors - engine_errors)
        return Counts(*(max(0.0, rise) for rise in (tokens, requests, successes, short_requests, errors)))

    def has_computed_since(self, before: EngineSample) -> bool:
        if self.tokens > before.tokens or self.successes > before.successes:
            return True
        if self.flops:
            return self.flops > before.flops
        return self.running > 0 and self.cache_usage > before.cache_usage


def parse_engine_metrics(page: bytes) -> EngineSample:
    return parse_metrics_by_engine(page, ())[0]


def parse_metrics_by_engine(page: bytes, ranks: Sequence[int]) -> list[EngineSample]:
    """Return the sample of each engine, or one of all engines together if `ranks` is empty. Raises ValueError."""
    lines = [line for line in page.split(b"\n") if line.startswith((b"vllm:", _HTTP))]
    lines = [line for line in lines if b"_bucket{" not in line or line.startswith(_MAX_TOKENS)]
    samples = [_parse_engine(engine) for engine in split_by_engine(lines, ranks)]
    if not ranks:
        return samples
    # The responses of the server limit the successes of each engine. Its errors cannot be attributed to one.
    answers = _parse_engine([line for line in lines if line.startswith(_HTTP)]).answers
    return [replace(sample, answers=answers) for sample in samples]


def split_by_engine(lines: list[bytes], ranks: Sequence[int]) -> list[list[bytes]]:
    """Return the metrics of each of these engines, or all metrics together if `ranks` is empty."""
    if not ranks:
        return [lines]
    by_engine: dict[bytes, list[bytes]] = {b"%d" % rank: [] for rank in ranks}
    for line in lines:
        by_engine.get(line.partition(b'engine="')[2].partition(b'"')[0], []).append(line)
    return list(by_engine.values())


def sum_values(lines: list[bytes], name: bytes, label: bytes = b"") -> float:
    """Sum the values of the lines that begin with `name` and contain `label`. Raises ValueError."""
    return sum((float(line.rpartition(b" ")[2]) for line in lines if line.startswith(name) and label in line), 0.0)


def _parse_engine(lines: list[bytes]) -> EngineSample:
    add = partial(sum_values, lines)
    posts = [line for line in lines if line.startswith(_HTTP) and b'method="POST"' in line]
    engine_errors = add(_FINISHED, b'"error"')
    return EngineSample(
        # With --disable-log-stats, the API server still has some `vllm:` metrics of its own.
        has_metrics=any(line.startswith(_RUNNING) for line in lines),
        tokens=add(b"vllm:generation_tokens_total{"),
        flops=add(b"vllm:estimated_flops_per_gpu_total{"),
        successes=add(_FINISHED, b'"stop"') + add(_FINISHED, b'"length"'),
        errors=engine_errors + sum_values(posts, _HTTP, b'status="5'),
        engine_errors=engine_errors,
        answers=sum_values(posts, _HTTP, b'status="2') if posts else None,
        answered_wait_s=add(b"vllm:time_to_first_token_seconds_sum{"),
        running=_to_count(add(_RUNNING)),
        waiting=_to_count(add(b"vllm:num_requests_waiting{")),
        deferred=_to_count(add(_WAITING_REASONS, b'"deferred"')),
        cache_usage=add(b"vllm:kv_cache_usage_perc{"),
        has_waiting_reasons=any(line.startswith(_WAITING_REASONS) for line in lines),
        short_requests=add(_MAX_TOKENS, b'le="1.0"'),
        cache_tokens=_parse_cache_tokens(lines),
    )


def _to_count(gauge: float) -> int:
    """Convert a gauge of requests. vLLM may count a request down twice, so the gauge can be negative."""
    return max(0, int(gauge))


def _parse_cache_tokens(lines: list[bytes]) -> float:
    """Return how many tokens the KV cache holds. Earlier releases report only the blocks."""
    config = next((line for line in lines if line.startswith(_CACHE_CONFIG)), b"")
    labels = {name.decode(): float(value) for name, value in _NUMERIC_LABEL.findall(config)}
    in_blocks = labels.get("num_gpu_blocks", 0) * labels.get("block_size", 0)
    return labels.get("kv_cache_size_tokens") or in_blocks or math.inf


async def read_page(http: aiohttp.ClientSession, url: str) -> bytes | None:
    """Return the body of a response with status 200, otherwise None."""
    status, body = await send_request(http, "GET", url, MAX_PAGE_BYTES)
    return body if status == 200 else None


async def read_engines(
    http: aiohttp.ClientSession, url: str, ranks: Sequence[int], timeout_s: float
) -> list[EngineSample]:
    """Return the samples of `parse_metrics_by_engine`. Raises one of READ_ERRORS."""
    return parse_metrics_by_engine(await run_with_timeout(read_metrics(http, url), timeout_s), ranks)


async def read_metrics(http: aiohttp.ClientSession, url: str) -> bytes:
    """Return the server's metrics, or nothing if it has no such page."""
    return await read_page(http, f"{url}/metrics") or b""


async def read_load(http: aiohttp.ClientSession, url: str) -> int | None:
    """Return the server's requests in flight, None if it does not count them."""
    page = await read_page(http, f"{url}/load")
    return None if page is None else _to_count(parse_json(page)["server_load"])


async def may_be_before(http: aiohttp.ClientSession, url: str, release: str) -> bool:
    """Whether the server may be older than this release of vLLM. It is true unless the server reports otherwise."""
    try:
        version = parse_json(await read_page(http, f"{url}/version") or b"")["version"]
    except READ_ERRORS:
        return True
    return is_before(str(version), release)


def distribute_load(load: int | None, reported: Sequence[int]) -> list[int]:
    """Estimate the requests in flight at each engine. `load` is the number at the whole server, None if unknown.

    Requests that no engine reports may be at any engine that reports none: a hung one reports old numbers.
    """
    if load is not None and (load == 0 or len(reported) == 1):
        return [load] * len(reported)
    unreported = max(0, (load or 0) - sum(reported))
    return [unfinished or unreported for unfinished in reported]


async def count_unfinished_requests(http: aiohttp.ClientSession, url: str, timeout_s: float) -> int | None:
    """Count the server's unfinished requests.

    It is 0 if no process listens there, and None if the server does not report the number in time.
    """
    try:
        return await run_with_timeout(_count_unfinished_requests(http, url), timeout_s)
    except aiohttp.ClientConnectorError as e:
        return 0 if isinstance(e.os_error, ConnectionRefusedError) else None
    except READ_ERRORS:
        return None


async def _count_unfinished_requests(http: aiohttp.ClientSession, url: str) -> int | None:
    """Count the requests that the API server has, or that the engine runs and queues: the larger number."""
    load = await read_load(http, url) or 0
    metrics = await read_page(http, f"{url}/metrics")
    # A server that does not count its load reports 0.
    return load or None if metrics is None else max(load, parse_engine_metrics(metrics).unfinished)
