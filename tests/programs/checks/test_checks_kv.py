"""The KV check with helpers that answer, fail, hang and exit. tests/node uses the real SDK."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.process.process_lab import gone
from tests.programs.checks.conftest import SUBJECT, create_context
from tests.programs.checks.fake_sdk_python import FakeSdkPython
from tests.support.waiting import scale, until
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.datasystem.worker_kv import HELPER, WorkerKvCheck

OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN
Create = Callable[..., WorkerKvCheck]


@pytest.fixture
def python(tmp_path: Path) -> FakeSdkPython:
    return FakeSdkPython(tmp_path)


def create_check(python: str, directory: Path, port: int = 18481) -> WorkerKvCheck:
    worker = {"address": f"127.0.0.1:{port}"}
    params = {"python": python, **worker, "env": {"PATH": os.defpath}, "log": str(directory / "log/probe.log")}
    return WorkerKvCheck(CheckSpec("kv", period_s=1.0, timeout_s=1.0, params=params), create_context())


@pytest_asyncio.fixture
async def create(python: FakeSdkPython) -> AsyncIterator[Create]:
    """Creates a check whose helper handles requests as given. At the end it has left no process and no descriptor."""
    checks: list[WorkerKvCheck] = []
    before = len(os.listdir("/proc/self/fd"))

    def start(body: str, **greeting: str) -> WorkerKvCheck:
        checks.append(create_check(python.write(body, **greeting), python.directory))
        return checks[-1]

    yield start
    for check in checks:
        await check.close()
    assert python.has_ended
    await asyncio.sleep(0)
    assert len(os.listdir("/proc/self/fd")) == before


async def probe(check: WorkerKvCheck, subject: CheckSubject = SUBJECT) -> CheckResult:
    """Return the first result after the start of the helper, which may take longer than one probe."""

    async def probe_once() -> CheckResult | None:
        result = await asyncio.wait_for(check.probe(subject), scale(20))
        return None if "still loading" in result.detail else result

    return await until(probe_once)


async def abandon_probe(check: WorkerKvCheck, python: FakeSdkPython) -> None:
    """Cancel a probe that waits for the helper's answer, as its timeout does."""
    task = asyncio.create_task(probe(check))
    await until(lambda: python.was_asked)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_one_helper_serves_all_probes(create: Create, python: FakeSdkPython) -> None:
    check = create("answer() if request['size'] == 1024 else answer(error='bad request')")
    for _ in range(3):
        assert (await probe(check)).status is OK
    assert len(python.pids) == 1
    # Its timeout is shorter than that of the probe.
    assert (python.directory / "argv").read_text().split() == ["-I", str(HELPER), "800", "30", "127.0.0.1:18481"]


async def test_a_key_is_used_until_it_fails(create: Create, tmp_path: Path) -> None:
    """It may belong to another worker."""
    log_key = "print(request['key'], file=open(here + '/keys', 'a'), flush=True)"
    check = create(f"{log_key}\nanswer(error='timeout') if number == 1 else answer()")
    assert [(await probe(check)).status for _ in range(4)] == [OK, FAIL, OK, OK]
    first, second, third, fourth = (tmp_path / "keys").read_text().split()
    assert first == second != third == fourth


@pytest.mark.parametrize("error", ["code: [RPC unavailable] RPC_RECV_TIMEOUT", "code: [Not ready]"])
async def test_an_error_of_the_connection_fails(create: Create, error: str) -> None:
    result = await probe(create(f"answer(error={error!r})"))
    assert (result.status, error in result.detail) == (FAIL, True)


@pytest.mark.parametrize(
    "body",
    [
        "sys.exit(3)",
        "os.kill(os.getpid(), 9)",
        "print('Traceback (most recent call last):', flush=True)",
        "print('{', flush=True)",
        "print('7', flush=True)",
        "print('x' * 200000, flush=True)",
        "sys.stdout.buffer.write(b'\\xff\\xfe\\n'); sys.stdout.flush()",
    ],
)
async def test_a_helper_that_exits_or_prints_something_else_is_replaced(
    create: Create, python: FakeSdkPython, body: str
) -> None:
    check = create(f"if len(open(here + '/pids').readlines()) == 1:\n    {body}\nelse:\n    answer()")
    first = await probe(check)
    assert first.status is UNKNOWN
    assert "log/probe.log" in first.detail
    assert (await probe(check)).status is OK
    one, two = python.pids
    assert gone(one)
    assert not gone(two)


async def test_without_the_sdk_a_start_is_complete_only_when_the_worker_listens(tmp_path: Path) -> None:
    """The other gates may still see the previous worker in etcd."""
    starting = replace(SUBJECT, is_ready=False)
    with socket.socket() as worker:
        worker.bind(("127.0.0.1", 0))
        check = create_check(str(tmp_path / "missing"), tmp_path, worker.getsockname()[1])
        early = await probe(check, starting)
        worker.listen()
        late = await probe(check, starting)
    assert [(result.status, result.passes_gate) for result in (early, late)] == [(UNKNOWN, False), (UNKNOWN, True)]
    assert all("cannot start the SDK helper" in result.detail for result in (early, late))


async def test_a_hung_helper_is_replaced(create: Create, python: FakeSdkPython) -> None:
    check = create("if len(open(here + '/pids').readlines()) == 1:\n    time.sleep(60)\nanswer()")
    await abandon_probe(check, python)
    assert (await probe(check)).status is OK
    assert len(python.pids) == 2
    assert gone(python.pids[0])


async def test_a_late_answer_is_not_used_for_the_next_probe(create: Create, python: FakeSdkPython) -> None:
    wait = "while not os.path.exists(here + '/go'): time.sleep(0.01)"
    check = create(f"{wait}\nanswer(error=f'from {{os.getpid()}}')\nopen(here + '/answered', 'w').close()")
    await abandon_probe(check, python)
    (python.directory / "go").touch()
    await until((python.directory / "answered").exists)
    result = await probe(check)
    _, second = python.pids
    assert (result.status, result.detail) == (FAIL, f"KV: from {second}")


async def test_a_stopped_helper_is_killed(create: Create, python: FakeSdkPython) -> None:
    check = create("os.kill(os.getpid(), 19)")
    await abandon_probe(check, python)
    await asyncio.wait_for(check.close(), scale(30))
    assert python.has_ended


async def test_a_probe_that_is_cancelled_at_once_leaves_no_process(create: Create) -> None:
    check = create("answer()")
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(check.probe(SUBJECT), 0.0)
    assert (await probe(check)).status is OK


async def test_a_missing_interpreter_is_unknown(tmp_path: Path) -> None:
    check = create_check(str(tmp_path / "none"), tmp_path)
    result = await probe(check)
    assert (result.status, f"{tmp_path}/none: No such file" in result.detail) == (UNKNOWN, True)
    await check.close()


async def test_a_helper_that_still_loads_the_sdk_is_unknown(create: Create, tmp_path: Path) -> None:
    wait = "while not os.path.exists(here + '/loaded'): time.sleep(0.01)\nanswer(hello=True)"
    check = create("answer()", greeting=wait)
    for _ in range(2):
        assert (await check.probe(SUBJECT)).status is UNKNOWN
    (tmp_path / "loaded").touch()
    assert (await probe(check)).status is OK
    assert len(FakeSdkPython(tmp_path).pids) == 1


async def test_an_sdk_that_cannot_be_loaded_is_unknown(create: Create) -> None:
    result = await probe(create("", greeting='answer(hello=False, error="No module named yr")\nsys.exit()'))
    assert (result.status, "No module named yr" in result.detail) == (UNKNOWN, True)


SDK = """
import json, os, sys, time
class KVClient:
    def __del__(self):
        # As the real one with a dead worker.
        if self.kept:
            time.sleep(3600)
    def __init__(self, host, port, connect_timeout_ms, req_timeout_ms):
        self.kept = {}
        print("the SDK prints on stdout")
        assert (host, port, connect_timeout_ms, req_timeout_ms) == ("127.0.0.1", 18481, 800, 800)
    def init(self):
        flag = os.environ["FLAG"]
        if not os.path.exists(flag):
            open(flag, "w").close()
            raise RuntimeError("code: [RPC unavailable]\\n  RPC_RECV_TIMEOUT")
    def generate_key(self, prefix):
        return prefix
    def set(self, key, value, ttl_second):
        assert ttl_second == 30
        if key == "rejected":
            raise RuntimeError("hash master get failed")
        self.kept[key] = value
    def get(self, keys):
        if keys[0] == "missing":
            raise RuntimeError("code: [Key not found]")
        return [{"torn": b"x", "lost": None}.get(k, memoryview(self.kept[k])) for k in keys]
    def delete(self, keys):
        return [k for k in keys if k == "undeletable"]
"""


def run_helper(directory: Path, *requests: dict[str, Any], sdk: str = SDK) -> tuple[list[dict[str, Any]], bytes]:
    """The answers of the real helper program with a fake SDK, and its stderr."""
    package = directory / "yr/datasystem"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(sdk)
    done = subprocess.run(
        [sys.executable, "-S", str(HELPER), "800", "30", "127.0.0.1:18481"],
        input="".join(json.dumps(request) + "\n" for request in requests).encode(),
        env={"PYTHONPATH": str(directory), "FLAG": str(directory / "flag")},
        capture_output=True,
        timeout=scale(30),
        check=True,
    )
    greeting, *answers = map(json.loads, done.stdout.splitlines())
    assert greeting == {"hello": True}
    return answers, done.stderr


def test_the_helper_checks_keys_and_connects_again_after_an_error(tmp_path: Path) -> None:
    keys = ("a", "a", "torn", "lost", "rejected")
    checks = ({"call": "check", "key": key, "size": 8, "suffix": ""} for key in keys)
    (first, second, torn, lost, rejected), stderr = run_helper(tmp_path, *checks)
    assert first == {"error": "code: [RPC unavailable] RPC_RECV_TIMEOUT"}
    assert second == {}
    assert torn.keys() == lost.keys() == {"error"}
    assert rejected == {"error": "hash master get failed"}
    assert b"the SDK prints on stdout" in stderr


@pytest.mark.parametrize("keyword", ["timeout_ms", "connect_timeout_ms"])
def test_the_helper_connects_with_each_name_of_the_timeout(tmp_path: Path, keyword: str) -> None:
    (tmp_path / "flag").touch()
    answers, _ = run_helper(tmp_path, {"call": "connect"}, sdk=SDK.replace("connect_timeout_ms", keyword))
    assert answers == [{}]


@pytest.mark.parametrize("name", ["req_timeout_ms", "generate_key", "ttl_second", "KVClient"])
async def test_a_call_that_the_sdk_lacks_is_unknown(create: Create, tmp_path: Path, name: str) -> None:
    (tmp_path / "flag").touch()
    request = {"call": "check", "key": "a", "size": 8, "suffix": ""}
    (answer,), _ = run_helper(tmp_path, request, sdk=SDK.replace(name, "renamed"))
    result = await probe(create(f"answer(**{answer!r})"))
    assert result.status is UNKNOWN
    assert name in result.detail


def test_the_helper_sets_gets_and_deletes_keys(tmp_path: Path) -> None:
    requests: list[dict[str, Any]] = [{"call": "connect"}, {"call": "connect"}]
    requests += [{"call": "set", "key": "a", "size": 8}, {"call": "get", "key": "a"}]
    requests += [{"call": "get", "key": "missing"}, {"call": "set", "key": "rejected", "size": 8}]
    requests += [{"call": "delete", "keys": ["a", "undeletable"]}]
    (failed, connected, stored, found, missing, rejected, deleted), _ = run_helper(tmp_path, *requests)
    assert failed.keys() == {"error"}
    assert connected == {}
    assert stored["digest"] == found["digest"]
    assert missing["digest"] is None
    assert rejected == {"error": "hash master get failed"}
    assert deleted == {"left": 1}
