"""Reads, writes, alarms and the size of a real etcd."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import pytest_asyncio

from tests.programs.checks.conftest import SUBJECT, create_context
from tests.programs.checks.fake_store import FakeStore
from tests.support.etcd import Etcd, start_etcd
from tests.support.waiting import scale, until
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.etcd.member_checks import (
    EtcdAlarmCheck,
    EtcdReadCheck,
    EtcdWriteCheck,
    build_alarm_commands,
    format_alarms,
)
from yrnode.store.errors import StoreRejected, StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.operations import Alarm, Status

KEY = "/yrnode/c/probe/n0"
MB = 1024**2
OK, FAIL, UNKNOWN = CheckStatus.OK, CheckStatus.FAIL, CheckStatus.UNKNOWN


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    with start_etcd(tmp_path_factory.mktemp("etcd")) as running:
        yield running


@pytest_asyncio.fixture
async def store(etcd: Etcd) -> AsyncIterator[Store]:
    if not etcd.running:
        etcd.start()
    store = Store(HttpTransport([etcd.url], timeout_s=scale(2)))
    yield store
    await store.close()


def create_spec(**params: object) -> CheckSpec:
    return CheckSpec("x", period_s=1.0, timeout_s=1.0, params=params)


async def read(store: object) -> CheckResult:
    return await EtcdReadCheck(create_spec(key=KEY), create_context(store=store)).probe(SUBJECT)


async def write(store: object) -> CheckResult:
    return await EtcdWriteCheck(create_spec(key=KEY), create_context(store=store)).probe(SUBJECT)


async def test_a_running_etcd_passes_and_every_write_is_new(store: Store) -> None:
    assert (await read(store)).status is OK
    values = []
    for _ in range(2):
        assert (await write(store)).status is OK
        stored = await store.get(KEY)
        assert stored is not None
        values.append(stored.value)
    assert values[0] != values[1]
    assert values[1].startswith(b"i1 ")


async def test_a_frozen_etcd_fails_within_the_timeout(etcd: Etcd, store: Store) -> None:
    assert (await read(store)).status is OK
    etcd.freeze()
    try:
        assert etcd.process is not None
        threads = Path(f"/proc/{etcd.process.pid}/task")
        # The signal reaches the threads one after another.
        await until(lambda: all(" T " in (t / "stat").read_text() for t in threads.iterdir()))
        for probe in (read, write):
            assert (await asyncio.wait_for(probe(store), scale(30))).status is FAIL
    finally:
        etcd.thaw()


async def test_a_killed_etcd_fails(etcd: Etcd, store: Store) -> None:
    etcd.kill()
    assert (await read(store)).status is FAIL
    assert (await write(store)).status is FAIL


async def test_an_etcd_without_space_is_not_restarted(tmp_path: Path) -> None:
    with start_etcd(tmp_path, extra=["--quota-backend-bytes=16384"]) as full:
        store = Store(HttpTransport([full.url], timeout_s=scale(2)))
        try:
            for _ in range(3):
                result = await write(store)
            assert (result.status, result.passes_gate) == (UNKNOWN, True)
            assert "space" in result.detail
            assert (await read(store)).status is OK
        finally:
            await store.close()


async def test_an_etcd_with_a_corrupt_alarm_is_not_restarted(tmp_path: Path) -> None:
    with start_etcd(tmp_path) as etcd:
        store = Store(HttpTransport([etcd.url], timeout_s=scale(2)))
        try:
            member = int(etcd.call("maintenance/status", {})["header"]["member_id"])
            etcd.call("maintenance/alarm", {"action": "ACTIVATE", "memberID": str(member), "alarm": "CORRUPT"})
            result = await write(store)
            assert (result.status, result.passes_gate) == (UNKNOWN, True)
            assert "corrupt cluster" in result.detail
            assert (await read(store)).status is OK
            status = await store.status()
            assert format_alarms(status.alarms or ()) == f"alarm CORRUPT on member {member:x}"
            assert build_alarm_commands(status, "etcdctl") == (), "an operator must examine it first"
        finally:
            await store.close()


def test_the_commands_for_a_full_database_are_in_their_order() -> None:
    full = Status(35, 1, alarms=(Alarm(255, "NOSPACE"),))
    assert build_alarm_commands(full, "etcdctl -x") == (
        "etcdctl -x compact 35",
        "etcdctl -x defrag",
        "etcdctl -x alarm disarm",
    )
    for alarms in ((), None):
        assert build_alarm_commands(replace(full, alarms=alarms), "etcdctl") == ()


async def test_only_the_alarm_check_fails_if_the_database_is_full(tmp_path: Path) -> None:
    with start_etcd(tmp_path, extra=["--quota-backend-bytes=16777216"]) as etcd:
        store = Store(HttpTransport([etcd.url], timeout_s=scale(2)))
        check = EtcdAlarmCheck(create_spec(quota=16 * MB), create_context(store=store))
        try:
            empty = await check.probe(SUBJECT)
            assert (empty.status, " 0.0 of 16 MB" in empty.detail) == (OK, True)
            with contextlib.suppress(StoreRejected):
                for i in range(300):
                    await store.put(f"/fill/{i}", b"x" * 500_000)
            full = await check.probe(SUBJECT)
            assert full.status is FAIL
            assert "alarm NOSPACE on member" in full.detail
            assert "of 16 MB" in full.detail
            assert (await read(store)).status is OK
        finally:
            await store.close()


@pytest.mark.parametrize(
    ("size_mb", "alarms", "expected"),
    [(14, (), "ok"), (15, (), "fail"), (14, None, "unknown"), (1, (Alarm(255, "CORRUPT"),), "fail")],
)
async def test_an_alarm_or_a_nearly_full_database_fails(
    size_mb: int, alarms: tuple[Alarm, ...] | None, expected: str
) -> None:
    store = Mock(status=AsyncMock(return_value=Status(1, size_mb * MB, alarms=alarms)))
    result = await EtcdAlarmCheck(create_spec(quota=16 * MB), create_context(store=store)).probe(SUBJECT)
    assert result.status.value == expected
    assert ("alarm CORRUPT on member ff" in result.detail) == bool(alarms)


async def test_an_unavailable_status_is_unknown() -> None:
    store = Mock(status=AsyncMock(side_effect=StoreUnavailable("no answer")))
    result = await EtcdAlarmCheck(create_spec(quota=1), create_context(store=store)).probe(SUBJECT)
    assert result.status is UNKNOWN


async def test_a_rejected_request_restarts_no_etcd() -> None:
    assert (await read(FakeStore(error=StoreRejected("user name is empty")))).status is UNKNOWN
    assert (await read(FakeStore(error=StoreUnavailable("no leader")))).status is FAIL


@pytest.mark.parametrize("value", [None, b"of before"])
async def test_a_write_that_is_not_read_back_fails(value: bytes | None) -> None:
    assert (await write(FakeStore(value))).status is FAIL
