"""Virtual time ignores work and pauses, and a test that times out does not end the run."""

import asyncio
import hashlib
import re
import subprocess
import sys
import time

import pytest
from aiohttp import ClientTimeout, web

from tests.support.pages import ROOT
from tests.support.waiting import scale

DAY_S = 86_400


@pytest.mark.virtual_time
async def test_a_wait_moves_all_clocks_at_once():
    before = time.monotonic(), time.time()
    await asyncio.sleep(DAY_S)
    assert (time.monotonic() - before[0], time.time() - before[1]) == pytest.approx((DAY_S, DAY_S), abs=0.01)


@pytest.mark.virtual_time
async def test_work_in_the_loop_or_a_thread_uses_up_no_timeout(serve, http):
    async def respond(_):
        time.sleep(0.05)  # as in a pause of the machine
        await asyncio.to_thread(hashlib.pbkdf2_hmac, "sha256", b"", b"", 100_000)
        return web.Response(text="done")

    async with http.get(await serve(web.get("/", respond)), timeout=ClientTimeout(total=0.001)) as response:
        assert await response.text() == "done"


@pytest.mark.virtual_time
async def test_a_child_process_gets_real_time():
    child = await asyncio.create_subprocess_exec("sleep", "0.1")
    assert await asyncio.wait_for(child.wait(), DAY_S) == 0


TIMEOUTS = """
import asyncio, itertools, time, pytest

pytestmark = pytest.mark.timeout(0.3)

@pytest.fixture
def endless_end():
    yield
    time.sleep(600)

def test_hangs():
    time.sleep(600)

def test_hangs_after_its_failure(endless_end):
    assert False

def test_hangs_in_a_callback():
    async def wait():
        asyncio.get_running_loop().call_soon(time.sleep, 600)
        await asyncio.sleep(600)
    asyncio.run(wait())

def test_spins():
    for number in itertools.islice(itertools.count(), 10**10):
        if number < 0:
            number = 0
        elif number:
            if number > 0:
                number = 1

@pytest.mark.timeout(600)
def test_passes():
    pass
"""
SLOW_REPORT = """
import time

def pytest_runtest_logreport(report):
    if report.when == "setup" and report.nodeid.endswith("test_hangs"):
        time.sleep(0.4)
"""


def test_the_run_goes_on_after_each_kind_of_timeout(tmp_path):
    (tmp_path / "test_x.py").write_text(TIMEOUTS)
    (tmp_path / "conftest.py").write_text(SLOW_REPORT)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "tests.support.timeouts"]
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    options = {"capture_output": True, "text": True, "timeout": scale(60)}
    output = subprocess.run(command, cwd=tmp_path, env=env, check=False, **options).stdout
    failed = set(re.findall(r"(?m)^(?:FAILED|ERROR) test_x.py::(\w+)", output))
    assert failed == set(re.findall(r"def (test_\w+)", TIMEOUTS)) - {"test_passes"}, output
    assert " 1 passed" in output
