"""Measure the cache: set values on one node's worker, get them from another's, and compare them.

The SDK holds the interpreter's lock during a call, so concurrent requests need one helper process each.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode.programs.base.checks.http import describe_request_error
from yrnode.programs.datasystem.worker_kv import SDK_LOAD_TIMEOUT_S, KvHelper
from yrnode.util.timing import run_with_timeout

if TYPE_CHECKING:
    from yrnode.interface.commands import KvSizeJson, LatenciesJson

PREFIX = "yrnode-kv-check-"
TIMEOUT_MS = 5000
CALL_TIMEOUT_S = 15.0
"""One call, including the SDK's own retries and its connection to the other worker."""
MAX_DURATION_S = 240.0
TTL_S = 300
"""Keys that could not be deleted expire after this time, which is longer than the longest benchmark."""
MEMORY_SHARE_DIVISOR = 4
"""The benchmark uses at most this fraction of the shared memory, because the cache is in use."""
MAX_CONCURRENCY = 32
DELETE_BATCH = 500


class BenchmarkError(Exception):
    """The benchmark could not run. The message is one line."""


@dataclass
class SizeResult:
    """The result for all keys of one size. `durations`: of each successful call, in seconds."""

    size: int
    keys: int
    hits: int = 0
    misses: int = 0
    mismatches: int = 0
    errors: int = 0
    error: str = ""
    durations: dict[str, list[float]] = field(default_factory=lambda: {"set": [], "get": []})

    @property
    def passed(self) -> bool:
        return self.hits == self.keys

    def record_call(self, operation: str, answer: Mapping[str, Any]) -> bool:
        """Add the duration of a successful call, or its error. Return whether it was successful."""
        if "error" in answer:
            self.errors += 1
            self.error = self.error or f"{operation}: {answer['error']}"
        else:
            self.durations[operation].append(answer["s"])
        return "error" not in answer

    def to_dict(self) -> KvSizeJson:
        return {
            "size": self.size,
            "keys": self.keys,
            "hits": self.hits,
            "misses": self.misses,
            "mismatches": self.mismatches,
            "errors": self.errors,
            "error": self.error,
            "set_ms": compute_latencies(self.durations["set"]),
            "get_ms": compute_latencies(self.durations["get"]),
        }


def compute_latencies(seconds: Sequence[float]) -> LatenciesJson:
    """Return the 50th and 99th percentile in milliseconds, None without values.

    Both are measured values (nearest rank).
    """
    ordered = sorted(seconds)

    def get_percentile(percent: int) -> float | None:
        return round(1000 * ordered[-(-len(ordered) * percent // 100) - 1], 3) if ordered else None

    return {"p50": get_percentile(50), "p99": get_percentile(99)}


@dataclass
class KvBenchmark:
    """One run. `write_address`, `read_address`: the workers' host:port. `sizes` in bytes. `count`: keys of each size.

    `python`: an interpreter that has the SDK.
    """

    write_address: str
    read_address: str
    sizes: tuple[int, ...]
    count: int
    concurrency: int
    python: str
    env: Mapping[str, str]
    log: Path
    _helpers: list[KvHelper] = field(default_factory=list, init=False)
    _keys: list[str] = field(default_factory=list, init=False)
    _results: list[SizeResult] = field(default_factory=list, init=False)

    async def run(self) -> tuple[list[SizeResult], int]:
        """Return the result for each size, and the number of keys that could not be deleted.

        Cancel it to stop early. The keys are deleted then, too.
        """
        try:
            await _run_all([self._measure_sizes()])
        except asyncio.TimeoutError:
            advice = "use fewer keys: --count, --sizes"
            raise BenchmarkError(f"not done within {MAX_DURATION_S:.0f} s; {advice}") from None
        finally:
            remaining = await self._clean_up()
        return self._results, remaining

    async def _measure_sizes(self) -> None:
        for address in dict.fromkeys((self.write_address, self.read_address)):
            await _check_port(address)
        await _run_all(self._start_helper() for _ in range(min(self.concurrency, self.count)))
        run_id = secrets.token_hex(6)
        for size in self.sizes:
            keys = [f"{PREFIX}{run_id}-{size}-{i}" for i in range(self.count)]
            result = SizeResult(size, len(keys))
            self._results.append(result)
            digests: dict[str, str] = {}
            await self._distribute(keys, partial(self._set, result, digests))
            await self._distribute(list(digests), partial(self._get, result, digests))

    async def _start_helper(self) -> None:
        args = (TIMEOUT_MS, TTL_S, self.write_address, self.read_address)
        try:
            helper = KvHelper(self.python, args, self.env, self.log)
        except OSError as e:
            raise BenchmarkError(f"cannot start the SDK helper with {self.python}: {e.strerror}") from None
        self._helpers.append(helper)
        error = await helper.wait_until_loaded(SDK_LOAD_TIMEOUT_S)
        if error != "":
            raise BenchmarkError(
                f"{self.python} cannot load the datasystem's SDK: {error or f'no response; see {self.log}'}"
            )
        answer = await self._call(helper, {"call": "connect"})
        if "error" in answer:
            raise BenchmarkError(f"cannot connect to the worker: {answer['error']}")

    async def _distribute(self, keys: list[str], process: Callable[[KvHelper, str], Awaitable[None]]) -> None:
        """Process all keys. Each helper takes the next key as soon as it is free."""
        remaining = iter(keys)

        async def work(helper: KvHelper) -> None:
            for key in remaining:
                await process(helper, key)

        await _run_all(work(helper) for helper in self._helpers)

    async def _set(self, result: SizeResult, digests: dict[str, str], helper: KvHelper, key: str) -> None:
        self._keys.append(key)
        answer = await self._call(helper, {"call": "set", "key": key, "size": result.size})
        if result.record_call("set", answer):
            digests[key] = answer["digest"]

    async def _get(self, result: SizeResult, digests: dict[str, str], helper: KvHelper, key: str) -> None:
        answer = await self._call(helper, {"call": "get", "key": key})
        if not result.record_call("get", answer):
            return
        if answer["digest"] is None:
            result.misses += 1
        elif answer["digest"] == digests[key]:
            result.hits += 1
        else:
            result.mismatches += 1

    async def _call(self, helper: KvHelper, request: dict[str, Any]) -> dict[str, Any]:
        try:
            answer = await run_with_timeout(helper.send_request(request), CALL_TIMEOUT_S)
        except asyncio.TimeoutError:
            raise BenchmarkError(f"an SDK call did not return within {CALL_TIMEOUT_S:.0f} s") from None
        if answer is None:
            raise BenchmarkError(f"the SDK helper exited during a call; see {self.log}")
        return answer

    async def _clean_up(self) -> int:
        """Delete all keys and end the helpers. Return how many keys remain."""
        # First those that were cancelled during a call: they may still set their key.
        await asyncio.gather(*(helper.close() for helper in self._helpers if not helper.usable))
        self._helpers = [helper for helper in self._helpers if helper.usable]
        try:
            return await run_with_timeout(self._delete_keys(), CALL_TIMEOUT_S) if self._keys else 0
        except (asyncio.TimeoutError, BenchmarkError):
            return len(self._keys)
        finally:
            await asyncio.gather(*(helper.close() for helper in self._helpers))

    async def _delete_keys(self) -> int:
        if not self._helpers:
            await self._start_helper()
        remaining = 0
        for start in range(0, len(self._keys), DELETE_BATCH):
            keys = self._keys[start : start + DELETE_BATCH]
            remaining += (await self._call(self._helpers[0], {"call": "delete", "keys": keys})).get("left", len(keys))
        return remaining


async def _run_all(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run all, or raise asyncio.TimeoutError. If one fails, the others have ended before its error is raised."""
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        done, pending = await asyncio.wait(tasks, timeout=MAX_DURATION_S, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
        if pending:
            raise asyncio.TimeoutError
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _check_port(address: str) -> None:
    """Report a missing worker at once. The SDK would need seconds, and several lines."""
    host, _, port = address.rpartition(":")
    try:
        _, writer = await run_with_timeout(asyncio.open_connection(host, int(port)), 3.0)
    except (OSError, asyncio.TimeoutError) as e:
        detail = f"{describe_request_error(e)}; run yrnode status on that node"
        raise BenchmarkError(f"no worker responds on {address}: {detail}") from None
    writer.close()


def explain_size_limit(sizes: Sequence[int], count: int, shared_memory: int) -> str:
    """Return why the benchmark would need too much memory, or an empty string. All sizes in bytes."""
    total = sum(sizes) * count
    if total <= shared_memory // MEMORY_SHARE_DIVISOR:
        return ""
    limit = f"a quarter of the worker's {shared_memory >> 20} MB of shared memory"
    return f"{total >> 20} MB are more than {limit}; use a smaller --count or smaller --sizes"
