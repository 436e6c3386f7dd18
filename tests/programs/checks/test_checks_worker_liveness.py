"""The worker is alive while its liveness file changes."""

from __future__ import annotations

import os
import socket
import subprocess
import threading
import time
from pathlib import Path

import pytest

from tests.programs.checks.conftest import SUBJECT, Clock, create_context
from tests.support.waiting import until
from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.datasystem import worker_liveness
from yrnode.programs.datasystem.worker_liveness import WorkerLivenessCheck
from yrnode.programs.datasystem.worker_sockets import WorkerSocketsCheck, list_listening_sockets

pytestmark = pytest.mark.virtual_time

OK, FAIL = CheckStatus.OK, CheckStatus.FAIL


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "liveness"


@pytest.fixture
def check(path: Path, clock: Clock) -> WorkerLivenessCheck:
    spec = CheckSpec("liveness", period_s=0.5, timeout_s=3.0, params={"path": str(path)})
    return WorkerLivenessCheck(spec, create_context(clock=clock))


def write(path: Path, text: str = "liveness check success\n\n") -> None:
    """Write the text, and a modification time in 1970 that is later than the last one."""
    before = path.stat().st_mtime_ns if path.exists() else 0
    path.write_text(text)
    os.utime(path, ns=(before + 1, before + 1))


async def test_a_file_that_changes_is_good_whatever_its_text_and_time(
    check: WorkerLivenessCheck, path: Path, clock: Clock
) -> None:
    for _ in range(5):
        write(path, "liveness check failed\n\n")
        clock.now += 2.9
        assert (await check.probe(SUBJECT)).status is OK
    assert path.stat().st_mtime < 1


async def test_a_file_time_may_jump_in_both_directions(check: WorkerLivenessCheck, path: Path, clock: Clock) -> None:
    write(path)
    for days in (365, 0, -365, 0):
        os.utime(path, (0, time.time() + days * 86400))
        clock.now += 3.1
        assert (await check.probe(SUBJECT)).status is OK


async def test_a_file_that_does_not_change_is_stale(check: WorkerLivenessCheck, path: Path, clock: Clock) -> None:
    write(path)
    assert (await check.probe(SUBJECT)).status is OK
    clock.now += 2.9
    assert (await check.probe(SUBJECT)).status is OK
    clock.now += 0.2
    stale = await check.probe(SUBJECT)
    assert stale.status is FAIL
    assert stale.measurements["stale_s"] == pytest.approx(3.1)
    assert "3.1 s" in stale.detail
    write(path)
    assert (await check.probe(SUBJECT)).status is OK


async def test_a_missing_file_fails_after_the_timeout(check: WorkerLivenessCheck, clock: Clock) -> None:
    clock.now += 60.0
    assert (await check.probe(SUBJECT)).status is OK, "the time begins with the first probe"
    clock.now += 3.0
    missing = await check.probe(SUBJECT)
    assert (missing.status, "is missing for 3.0 s" in missing.detail) == (FAIL, True)


async def test_a_file_may_be_empty_for_a_moment(
    check: WorkerLivenessCheck, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker truncates the file before it writes, and thousands of probes read it meanwhile."""
    # This file is empty most of the time, so the pauses between reads would add up to minutes.
    monkeypatch.setattr("yrnode.programs.datasystem.worker_liveness.READ_INTERVAL_S", 0.0)
    stop = threading.Event()

    def write_repeatedly() -> None:
        while not stop.is_set():
            with open(path, "w") as f:
                f.flush()
                time.sleep(0.0002)
                f.write("liveness check success\n\n")

    thread = threading.Thread(target=write_repeatedly)
    thread.start()
    try:
        await until(path.exists)
        results = {(await check.probe(SUBJECT)).status for _ in range(2000)}
    finally:
        stop.set()
        thread.join()
    assert results == {OK}


async def test_a_file_that_stays_empty_fails(check: WorkerLivenessCheck, path: Path, clock: Clock) -> None:
    for _ in range(3):
        write(path, "")
        result = await check.probe(SUBJECT)
        clock.now += 1.6
    assert (result.status, result.measurements) == (FAIL, {})
    assert "3.2 s" in result.detail


@pytest.mark.parametrize(
    ("free", "flags", "reason"), [(0, 0, "no space left on the disk"), (9, os.ST_RDONLY, "read-only file system")]
)
async def test_a_stale_file_on_a_full_or_read_only_disk_is_no_sign_of_a_hang(
    check: WorkerLivenessCheck,
    path: Path,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
    free: int,
    flags: int,
    reason: str,
) -> None:
    disk = os.statvfs_result((4096, 4096, 100, free, free, 100, 9, 9, flags, 255))
    monkeypatch.setattr(worker_liveness.os, "statvfs", lambda _: disk)
    write(path)
    await check.probe(SUBJECT)
    clock.now += 60.0
    result = await check.probe(SUBJECT)
    assert (result.status, result.measurements) == (FAIL, {})
    assert reason in result.detail
    assert str(path.parent) in result.detail


# The files of the sockets that a process listens on.


async def test_a_removed_socket_is_found_also_by_a_later_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    first, later = (WorkerSocketsCheck(CheckSpec("x", period_s=1, timeout_s=1), create_context()) for _ in range(2))
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("a b")
        server.listen()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[server.fileno()]) as worker:
            subject = CheckSubject("worker", "i1", worker.pid)
            assert (await first.probe(subject)).status == "ok"
            os.unlink("a b")
            for check in (first, later):
                result = await check.probe(subject)
                assert (result.status, "/a b" in result.detail) == ("fail", True)
    assert (await first.probe(subject)).status == "unknown"


@pytest.mark.parametrize("family", [socket.AF_UNIX, socket.AF_INET])
def test_a_forged_row_of_the_kernels_table_is_ignored(family: int) -> None:
    with socket.socket(family) as own, socket.socket(socket.AF_UNIX) as forged:
        forged.bind(f"\0\n0: 2 0 00010000 0001 01 {os.fstat(own.fileno()).st_ino} /forged")
        assert Path("/forged") not in list_listening_sockets(os.getpid())
