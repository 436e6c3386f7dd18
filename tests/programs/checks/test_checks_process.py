"""Whether the main process and the engine processes of a component run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.process.process_lab import state_of
from tests.programs.checks.conftest import RANK, Clock, create_context
from tests.support.waiting import until
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.redaction import Redactor
from yrnode.model.spec import CheckSpec
from yrnode.process import process_table
from yrnode.process.process_table import ProcessInfo
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.process import ProcessCheck
from yrnode.programs.vllm.checks.engine import EngineCheck
from yrnode.programs.vllm.checks.engine_processes import EngineProcessesCheck
from yrnode.programs.vllm.checks.rank_check import RankContext

OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["/bin/sleep", "60"]) as child:
        yield child
        child.kill()


async def probe_process(pid: int | None) -> CheckResult:
    check = ProcessCheck(CheckSpec("process", period_s=1.0, timeout_s=1.0), create_context())
    return await check.probe(CheckSubject("etcd", "i1", pid))


async def test_a_process_must_exist_and_not_be_stopped() -> None:
    child = subprocess.Popen(["/bin/sleep", "60"])
    try:
        await until(lambda: state_of(child.pid) == "S")
        assert (await probe_process(child.pid)).status is OK
        child.send_signal(signal.SIGSTOP)
        await until(lambda: state_of(child.pid) == "T")
        stopped = await probe_process(child.pid)
        assert (stopped.status, "state T" in stopped.detail) == (FAIL, True)
    finally:
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        zombie = await probe_process(child.pid)
        child.wait()
    assert (zombie.status, "state Z" in zombie.detail) == (FAIL, True)
    exited = await probe_process(child.pid)
    assert (exited.status, str(child.pid) in exited.detail) == (FAIL, True)


async def test_a_process_that_is_not_known_yet_has_an_unknown_result() -> None:
    assert (await probe_process(None)).status is UNKNOWN


@pytest.mark.parametrize("state", "RSD")
async def test_running_and_waiting_are_good_states(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_table, "read_process", lambda pid: ProcessInfo(pid, "x", state, 1, pid, 1))
    assert (await probe_process(5)).status is OK


def test_a_process_is_blocked_while_it_is_stopped_or_waits_for_the_kernel_without_cpu_time() -> None:
    clock = Clock()
    check = ProcessCheck(CheckSpec("process", period_s=1.0, timeout_s=1.0), create_context(clock=clock))
    blocked_s = []
    for state, cpu in (("T", 1), ("T", 1), ("S", 1), ("T", 1), ("D", 1), ("D", 1), ("D", 2), ("t", 2), ("R", 2)):
        blocked_s.append(check.get_blocked_s(ProcessInfo(5, "core", state, 1, 5, 7, cpu)))
        clock.now += 1.0
    assert blocked_s == [0.0, 1.0, 0.0, 0.0, 0.0, 1.0, 0.0, 0.0, 0.0]


async def test_an_engine_fails_only_if_its_process_stays_stopped(child: subprocess.Popen[bytes]) -> None:
    clock = Clock()
    context = create_context(clock=clock)
    activity = context.get_shared(RankContext).get_activity(RANK.component, RANK.instance)
    check = EngineCheck(
        CheckSpec("engine", period_s=1.0, timeout_s=1.0, params={"alone": True, "log_file": "rank.log"}), context
    )
    assert (await check.probe(RANK)).status is UNKNOWN
    process = process_table.read_process(child.pid)
    assert process is not None
    activity.engine_processes = [process]
    assert (await check.probe(RANK)).status is OK
    clock.now += 10.0
    idle = await check.probe(RANK)
    assert (idle.status, idle.measurements) == (OK, {"no_cpu": 1})
    child.send_signal(signal.SIGSTOP)
    await until(lambda: state_of(child.pid) == "T")
    brief = await check.probe(RANK)
    assert (brief.status, brief.measurements["stopped_s"]) == (OK, 0), "stopped for a moment"
    assert activity.process_stopped
    clock.now += 3.0
    stopped = await check.probe(RANK)
    assert stopped.status is FAIL
    assert f"pid {child.pid} (sleep, state T) for 3 s" in stopped.detail
    child.send_signal(signal.SIGCONT)
    await until(lambda: state_of(child.pid) == "S")
    assert (await check.probe(RANK)).status is OK
    assert not activity.process_stopped
    # A rank on another node may be the one that computes.
    distributed = EngineCheck(
        CheckSpec("engine", period_s=1.0, timeout_s=1.0, params={"alone": False, "log_file": "rank.log"}), context
    )
    await distributed.probe(RANK)
    clock.now += 60.0
    assert (await distributed.probe(RANK)).measurements == {}


@pytest.mark.parametrize(
    ("child", "works"),
    [
        (lambda at: ProcessInfo(7, "ccec", "R", 6, 7, 1, 100 * at), True),
        (lambda at: ProcessInfo(7, "make", "S", 6, 5, 1, reaped_ticks=100 * at), True),
        (lambda at: ProcessInfo(7, "pool", "S", 6, 5, 1, 100), False),
        (lambda at: ProcessInfo(7, "foreign", "R", 1, 7, 1, 100 * at), False),
    ],
    ids=["in its own session", "short compilers", "asleep", "foreign"],
)
async def test_the_cpu_time_of_children_counts(child, works: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    table = {5: ProcessInfo(5, "vllm", "S", 1, 5, 1), 6: ProcessInfo(6, "VLLM::Worker", "S", 5, 5, 1)}
    monkeypatch.setattr(process_table, "read_process", table.get)
    monkeypatch.setattr("yrnode.process.process_tree.os", Mock(listdir=lambda _: map(str, table)))
    clock = Clock()
    context = create_context(clock=clock)
    context.get_shared(RankContext).get_activity(RANK.component, RANK.instance).engine_processes = [table[6]]
    spec = CheckSpec("x", period_s=1.0, timeout_s=1.0, params={"alone": True, "log_file": "rank.log"})
    engine, process = EngineCheck(spec, context), ProcessCheck(spec, context)
    for at in range(20):
        table[7] = child(at)
        clock.now += 1.0
        serving = await engine.probe(replace(RANK, pid=5))
        starting = await process.probe(replace(RANK, pid=5, is_ready=False))
    assert ("no_cpu" not in serving.measurements, "resting_s" not in starting.measurements) == (works, works)


@pytest.mark.parametrize(
    ("is_ready", "queue_changes", "is_busy"),
    [(False, True, False), (False, False, True), (True, True, True)],
    ids=["a starting engine polls for a transfer", "no test reaches a starting engine", "it serves"],
)
async def test_when_the_cpu_time_of_the_api_server_counts(is_ready, queue_changes, is_busy, monkeypatch):
    table = {}
    monkeypatch.setattr(process_table, "read_process", table.get)
    clock = Clock()
    context = create_context(clock=clock)
    activity = context.get_shared(RankContext).get_activity(RANK.component, RANK.instance)
    spec = CheckSpec("engine", period_s=1.0, timeout_s=1.0, params={"alone": True, "log_file": "rank.log"})
    check = EngineCheck(spec, context)
    for at in range(60):
        table[5] = ProcessInfo(5, "vllm", "R", 1, 5, 1, 30 * at)
        clock.now += 1.0
        if queue_changes and at % 30 == 0:
            activity.stepped_at = clock.now
        result = await check.probe(replace(RANK, pid=5, is_ready=is_ready))
    assert ("server_busy" in result.measurements) == is_busy


SERVER = """
import ctypes, os, sys, time
def title(name):
    ctypes.CDLL(None).prctl(15, name.encode(), 0, 0, 0)
children = []
for name in sys.argv[1:]:
    pid = os.fork()
    if not pid:
        title(name)
        time.sleep(60)
    children.append(str(pid))
print(*children, flush=True)
time.sleep(60)
"""


async def test_a_rank_fails_when_one_of_its_engine_processes_has_exited(tmp_path: Path) -> None:
    log, prefix, secret = (
        tmp_path / "log",
        "(EngineCore pid=7) ERROR 01-01 00:00:00 [core.py:1]",
        "secret that is cut in the middle",
    )
    log.write_text(f"{prefix} EngineCore failed to start.\n{prefix} ValueError: {'x ' * 135}{secret} {'y ' * 50}\n")
    argv = [sys.executable, "-S", "-c", SERVER, "VLLM::EngineCore", "VLLM::Worker", "resource_tracker"]
    server = subprocess.Popen(argv, stdout=subprocess.PIPE, start_new_session=True)
    spec = CheckSpec("processes", period_s=1.0, timeout_s=60.0, params={"log_file": str(log)})
    check = EngineProcessesCheck(spec, replace(create_context(), redact=Redactor([secret])))
    subject = CheckSubject("rank/serve/0", "i1", server.pid)

    def has_titles(*pids: int) -> bool:
        # After a fork, a process has its parent's name until it sets its own.
        processes = [process_table.read_process(pid) for pid in pids]
        return all(p is not None and p.comm.startswith("VLLM::") for p in processes)

    with server:
        assert server.stdout is not None
        core, worker, tracker = map(int, server.stdout.readline().split())
        try:
            await until(lambda: has_titles(core, worker))
            result = await check.probe(subject)
            assert (result.status, str(core) in result.detail, str(tracker) in result.detail) == (OK, True, False)
            os.kill(tracker, signal.SIGKILL)
            assert (await check.probe(subject)).status is OK
            os.kill(worker, signal.SIGSTOP)
            await until(lambda: state_of(worker) == "T")
            assert (await check.probe(subject)).status is UNKNOWN
            os.kill(core, signal.SIGKILL)
            await until(lambda: state_of(core) in ("", "Z"))
            result = await check.probe(subject)
            assert (result.status, f"VLLM::EngineCor (pid {core})" in result.detail) == (FAIL, True)
            assert "x *** y" in result.detail
        finally:
            os.killpg(server.pid, signal.SIGKILL)


async def test_a_rank_without_titled_processes_has_an_unknown_result(tmp_path) -> None:
    spec = CheckSpec("processes", period_s=1.0, timeout_s=1.0, params={"log_file": str(tmp_path / "log")})
    check = EngineProcessesCheck(spec, create_context())
    assert (await check.probe(CheckSubject("rank/serve/0", "i1", os.getpid()))).status is UNKNOWN
