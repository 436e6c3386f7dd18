"""`kv-check` with fake helpers: what is counted, and that no key and no process remains."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from hypothesis import given
from hypothesis import strategies as st

from tests.programs.checks.fake_sdk_python import FakeSdkPython
from tests.support.etcd import free_port
from tests.support.waiting import scale, until
from yrnode.features.kv_check import kv_benchmark
from yrnode.features.kv_check.kv_benchmark import (
    PREFIX,
    BenchmarkError,
    KvBenchmark,
    SizeResult,
    compute_latencies,
    explain_size_limit,
)

# Each key is a file. `n` is the number of the key.
BODY = """call, key = request["call"], request.get("key", "none--1")
n = int(key.rpartition("-")[2])
path = os.path.join(here, "store", key)
{body}
if call == "set":
    value = os.urandom(request["size"])
    with open(path, "wb") as f:
        f.write(value)
    answer(s=0.001, digest=hashlib.sha256(value).hexdigest())
elif call == "get":
    with open(path, "rb") as f:
        answer(s=0.002, digest=hashlib.sha256(f.read()).hexdigest())
elif call == "delete":
    for one in request["keys"]:
        os.path.exists(os.path.join(here, "store", one)) and os.unlink(os.path.join(here, "store", one))
    answer(left=0)
else:
    answer()"""


class Cache:
    """The cache of one worker, which listens on `address`."""

    def __init__(self, directory: Path, address: str) -> None:
        self.directory, self.address = directory, address
        self.python = FakeSdkPython(directory)
        (directory / "store").mkdir()

    def create_benchmark(
        self, body: str = "pass", count: int = 10, sizes: tuple[int, ...] = (100,), concurrency: int = 1
    ) -> KvBenchmark:
        """`body` runs before each request is handled."""
        python, log = self.python.write(BODY.replace("{body}", body)), self.directory / "log/helper.log"
        env = {"PATH": os.defpath}
        return KvBenchmark(self.address, self.address, sizes, count, concurrency, python, env, log)

    @property
    def keys(self) -> list[str]:
        return os.listdir(self.directory / "store")


@pytest_asyncio.fixture
async def cache(tmp_path: Path) -> AsyncIterator[Cache]:
    """At the end it must be empty, without helpers and descriptors."""
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    cache = Cache(tmp_path, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
    before = len(os.listdir("/proc/self/fd"))
    yield cache
    assert cache.keys == []
    assert cache.python.has_ended
    await asyncio.sleep(0)
    assert len(os.listdir("/proc/self/fd")) <= before
    server.close()


async def test_all_values_are_read_back(cache: Cache) -> None:
    (small, large), remaining = await cache.create_benchmark(sizes=(10, 1000)).run()
    assert (small.passed, small.hits, large.size, large.hits, remaining) == (True, 10, 1000, 10, 0)
    assert small.to_dict()["set_ms"] == {"p50": 1.0, "p99": 1.0}
    assert small.to_dict()["get_ms"] == {"p50": 2.0, "p99": 2.0}
    assert len(cache.python.pids) == 1


async def test_concurrent_requests_have_one_helper_each_but_not_more_than_keys(cache: Cache) -> None:
    (result,), _ = await cache.create_benchmark(concurrency=3).run()
    assert (result.passed, result.hits, len(cache.python.pids)) == (True, 10, 3)
    (result,), _ = await cache.create_benchmark(concurrency=3, count=2).run()
    assert (result.passed, len(cache.python.pids)) == (True, 5)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("if call == 'get' and n < 3: answer(s=0.1, digest=None); continue", (7, 3, 0, 0)),
        ("if call == 'get' and n < 4: answer(s=0.1, digest='other'); continue", (6, 0, 4, 0)),
        ("if call == 'get' and n < 2: answer(error='RPC unavailable'); continue", (8, 0, 0, 2)),
        ("if call == 'set' and n < 5: answer(error='Out of memory'); continue", (5, 0, 0, 5)),
    ],
    ids=("misses", "mismatches", "get fails", "set fails"),
)
async def test_values_that_are_not_read_back_are_counted(
    cache: Cache, body: str, expected: tuple[int, int, int, int]
) -> None:
    (result,), remaining = await cache.create_benchmark(body).run()
    assert (result.hits, result.misses, result.mismatches, result.errors) == expected
    assert (result.passed, remaining) == (False, 0)
    assert bool(result.error) == bool(result.errors)


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("if call == 'get' and n == 3: sys.exit()", "exited"),
        ("if call == 'get' and n == 3: time.sleep(60)", "not return within"),
        ("if call == 'connect': answer(error='RPC unavailable'); continue", "connect.*: RPC unavailable"),
    ],
    ids=("exits", "hangs", "no connection"),
)
@pytest.mark.parametrize("concurrency", [1, 3])
async def test_a_failed_helper_ends_the_benchmark_and_the_keys_are_deleted(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, body: str, error: str, concurrency: int
) -> None:
    monkeypatch.setattr(kv_benchmark, "CALL_TIMEOUT_S", scale(2))
    with pytest.raises(BenchmarkError, match=error):
        await cache.create_benchmark(body, concurrency=concurrency).run()


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_the_keys_of_a_cancelled_benchmark_are_deleted(cache: Cache, concurrency: int) -> None:
    benchmark = cache.create_benchmark("if call == 'get' and n > 5: time.sleep(1)", concurrency=concurrency)
    task = asyncio.create_task(benchmark.run())
    await until(lambda: len(cache.keys) == 10, 20.0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_benchmark_has_a_maximum_duration(cache: Cache, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_benchmark, "MAX_DURATION_S", 1.0)
    with pytest.raises(BenchmarkError, match="within 1 s"):
        await cache.create_benchmark("time.sleep(0.2)", count=1000).run()


async def test_keys_that_cannot_be_deleted_are_counted(cache: Cache) -> None:
    benchmark = cache.create_benchmark("if call == 'delete': answer(error='no'); continue")
    (result,), remaining = await benchmark.run()
    assert (result.passed, remaining) == (True, 10)
    for key in cache.keys:
        assert key.startswith(PREFIX)
        (cache.directory / "store" / key).unlink()


async def test_a_missing_worker_is_reported_without_the_sdk(cache: Cache) -> None:
    cache.address = f"127.0.0.1:{free_port()}"
    with pytest.raises(BenchmarkError, match=f"{cache.address}: Connection refused"):
        await cache.create_benchmark().run()
    assert cache.python.pids == []


async def test_an_interpreter_without_the_sdk_is_reported(cache: Cache) -> None:
    benchmark = cache.create_benchmark()
    Path(benchmark.python).write_text(f'#!/bin/sh\nexec {sys.executable} -S "$@"\n')
    with pytest.raises(BenchmarkError, match="No module named 'yr'"):
        await benchmark.run()


@given(st.lists(st.floats(0, 100), min_size=1, max_size=300))
def test_percentiles_are_measured_values(seconds: list[float]) -> None:
    latencies = compute_latencies(seconds)
    values = [round(1000 * x, 3) for x in seconds]
    assert latencies["p50"] is not None
    assert latencies["p99"] is not None
    assert latencies["p50"] in values
    assert latencies["p99"] in values
    assert min(values) <= latencies["p50"] <= latencies["p99"] <= max(values)
    assert sum(v <= latencies["p50"] for v in values) >= len(values) / 2
    assert sum(v <= latencies["p99"] for v in values) >= 0.99 * len(values)


def test_percentiles_of_known_values() -> None:
    assert compute_latencies([n / 1000 for n in range(1, 101)]) == {"p50": 50.0, "p99": 99.0}
    assert compute_latencies([0.007]) == {"p50": 7.0, "p99": 7.0}
    assert compute_latencies([]) == {"p50": None, "p99": None}
    assert not SizeResult(1, 2, hits=1).passed


@pytest.mark.parametrize(
    ("sizes", "count", "fits"), [((1 << 20,), 64, True), ((1 << 20,), 65, False), ((1 << 20, 1), 64, False)]
)
def test_a_benchmark_uses_at_most_a_quarter_of_the_memory(sizes: tuple[int, ...], count: int, fits: bool) -> None:
    assert (explain_size_limit(sizes, count, 256 << 20) == "") is fits
