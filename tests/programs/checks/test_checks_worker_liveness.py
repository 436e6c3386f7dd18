"""The worker is alive while its liveness file changes."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from tests.programs.checks.conftest import SUBJECT, Clock, create_context
from tests.support.waiting import until
from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.datasystem import worker_liveness
from yrnode.programs.datasystem.worker_liveness import WorkerLivenessCheck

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
