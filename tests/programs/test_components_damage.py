"""etcd with a damaged data directory: which damage it repairs, and the cause of its exit. Tested with real files.

etcd repairs a torn last record of its log and missing snapshot files. It does not start with a missing, truncated or
overwritten database, or with a log that is damaged in the middle. It may survive the loss of the first page
of the database, which is one of two copies.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.etcd import ETCD_34, ETCD_35, Etcd, start_etcd
from tests.support.exits import explain_exit
from tests.support.waiting import scale
from yrnode.model.cause import Cause, Reason
from yrnode.process.exit import ProcessExit

KEYS = 100


@dataclass
class KilledEtcd:
    """An etcd that was killed, and a copy of its data as the kill left it."""

    etcd: Etcd
    whole: Path

    @property
    def data(self) -> Path:
        return self.etcd.directory / "data"


@pytest.fixture(scope="module", params=[ETCD_35, ETCD_34], ids=["3.5", "3.4"])
def lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[KilledEtcd]:
    if not request.param.exists():
        pytest.skip(f"no {request.param}")
    where = tmp_path_factory.mktemp("damage")
    with start_etcd(where / "etcd", request.param, extra=["--snapshot-count=10"]) as etcd:
        for i in range(KEYS):
            etcd.call("kv/put", {"key": base64.b64encode(b"k%d" % i).decode(), "value": "eHh4"})
        # etcd 3.5.1 can lose its last write in a kill. A request for the hash commits the database first.
        etcd.call("maintenance/hash", {})
        etcd.kill()
        found = KilledEtcd(etcd, where / "whole")
        shutil.copytree(found.data, found.whole)
        yield found


@pytest.fixture
def data(lab: KilledEtcd) -> Path:
    shutil.rmtree(lab.data)
    shutil.copytree(lab.whole, lab.data)
    lab.etcd.log.write_text("")
    return lab.data


def db(data: Path) -> Path:
    return data / "member/snap/db"


def last_log(data: Path) -> Path:
    return max((data / "member/wal").glob("*.wal"))


def overwrite(path: Path, start: int, content: bytes) -> None:
    with path.open("r+b") as f:
        f.seek(start)
        f.write(content)


def no_database(data: Path) -> None:
    db(data).unlink()


def first_page(data: Path) -> None:
    overwrite(db(data), 0, bytes(4096))


def both_first_pages(data: Path) -> None:
    overwrite(db(data), 0, bytes(8192))


def all_but_the_first_pages(data: Path) -> None:
    overwrite(db(data), 8192, bytes(db(data).stat().st_size - 8192))


def short_database(data: Path) -> None:
    os.truncate(db(data), 6000)


def shorter_log(data: Path) -> None:
    """The log is preallocated, so this only removes unused space."""
    os.truncate(last_log(data), last_log(data).stat().st_size - 10)


def torn_record(data: Path) -> None:
    """The last record of the log is incomplete."""
    written = len(last_log(data).read_bytes().rstrip(b"\0"))
    os.truncate(last_log(data), written - 10)


def middle_of_the_log(data: Path) -> None:
    """It begins inside a record, because etcd can take a damaged length for the torn end of the log."""
    overwrite(last_log(data), last_log(data).read_bytes().index(b"\x03k20"), b"\xff" * 500)


def no_snapshot_files(data: Path) -> None:
    for path in (data / "member/snap").glob("*.snap"):
        path.unlink()


def empty_snapshot_files(data: Path) -> None:
    for path in (data / "member/snap").glob("*.snap"):
        path.write_bytes(b"")


def start(etcd: Etcd) -> Cause | None:
    """None if it becomes ready, else the cause of its exit."""
    etcd.start(wait=False)
    try:
        etcd.wait_ready()
        return None
    except AssertionError:
        assert etcd.process is not None
        code = etcd.process.wait(scale(30))
        return explain_exit(
            "etcd", ProcessExit(code=code), False, etcd.log.read_text().splitlines(), data_dir=etcd.directory / "data"
        )
    finally:
        etcd.kill()


@pytest.mark.parametrize(
    "spoil", [no_database, both_first_pages, all_but_the_first_pages, short_database, middle_of_the_log]
)
def test_etcd_does_not_start_with_damaged_data(lab: KilledEtcd, data: Path, spoil: Callable[[Path], None]) -> None:
    spoil(data)
    # A second start does not repair it either.
    for _ in range(2):
        cause = start(lab.etcd)
        assert cause is not None
        assert cause.reason is Reason.DATA_CORRUPTED
        assert cause.detail
        assert "runtime error" not in cause.detail
        assert str(data) in cause.message
        assert "yrnode restart etcd" in cause.message


@pytest.mark.parametrize("spoil", [shorter_log, torn_record, no_snapshot_files, empty_snapshot_files])
def test_etcd_repairs_minor_damage(lab: KilledEtcd, data: Path, spoil: Callable[[Path], None]) -> None:
    spoil(data)
    assert start(lab.etcd) is None


def test_etcd_may_survive_the_loss_of_the_first_page(lab: KilledEtcd, data: Path) -> None:
    first_page(data)
    cause = start(lab.etcd)
    assert cause is None or cause.reason is Reason.DATA_CORRUPTED


def make_read_only(path: Path) -> None:
    os.chmod(path, 0o500 if path.is_dir() else 0o400)


@pytest.mark.skipif(os.geteuid() == 0 and shutil.which("setpriv") is None, reason="drops a capability of root")
@pytest.mark.parametrize("where", ["", "member", "member/snap", "member/snap/db"])
def test_files_that_may_not_be_written_are_not_damaged(lab: KilledEtcd, data: Path, where: str) -> None:
    path = data / where
    mode, argv = path.stat().st_mode, lab.etcd.argv
    make_read_only(path)
    if os.geteuid() == 0:
        lab.etcd.argv = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *argv]
        os.chown(path, 65534, 65534)
    try:
        cause = start(lab.etcd)
    finally:
        lab.etcd.argv = argv
        os.chown(path, os.geteuid(), os.getegid())
        os.chmod(path, mode)
    assert cause is not None
    assert (cause.reason, "permission denied" in cause.detail) == (Reason.START_FAILED, True), cause


def entry(level: str, msg: str, error: str = "") -> str:
    return json.dumps({"level": level, "msg": msg, **({"error": error} if error else {})})


@pytest.mark.parametrize(
    ("lines", "reason", "detail"),
    [
        # etcd's own entry is more precise than the panic that Go prints after it.
        (
            [entry("panic", "failed to open database", "invalid database"), "panic: failed to open database"],
            Reason.DATA_CORRUPTED,
            "failed to open database: invalid database",
        ),
        # The first panic is the cause of the later ones.
        (
            ["panic: freepages: failed", "panic: runtime error: invalid memory"],
            Reason.DATA_CORRUPTED,
            "panic: freepages",
        ),
        (["unexpected fault address 0x7f", "fatal error: fault"], Reason.DATA_CORRUPTED, "fatal error: fault"),
        ([entry("fatal", "discovery failed", "walpb: crc mismatch")], Reason.DATA_CORRUPTED, "crc mismatch"),
        (
            [
                entry(
                    "panic",
                    "tocommit(9) is out of range [lastIndex(3)]. Was the raft log corrupted, truncated, or lost?",
                )
            ],
            Reason.DATA_CORRUPTED,
            "tocommit(9)",
        ),
        ([entry("fatal", "discovery failed", "wal: open: no space left on device")], Reason.EXITED, "no space left"),
        (
            [entry("fatal", "cannot access data directory", "open .touch: read-only file system")],
            Reason.EXITED,
            "read-only",
        ),
        (
            [entry("error", "failed to serve: unexpected EOF"), entry("fatal", "listen failed")],
            Reason.EXITED,
            "listen",
        ),
    ],
)
def test_the_last_error_shows_whether_the_data_is_damaged(lines: list[str], reason: Reason, detail: str) -> None:
    cause = explain_exit("etcd", ProcessExit(code=2), True, lines, data_dir=Path("/data"))
    assert cause.reason is reason
    assert detail in cause.detail
    assert ("/data" in cause.message) == (reason is Reason.DATA_CORRUPTED)


def test_etcd_starts_with_undamaged_data(lab: KilledEtcd, data: Path) -> None:
    """So the other tests fail because of the damage, not because of the copy."""
    lab.etcd.start()
    try:
        body = {"key": "AA==", "range_end": "AA==", "count_only": True}
        assert lab.etcd.call("kv/range", body)["count"] == str(KEYS)
    finally:
        lab.etcd.kill()
    assert subprocess.run([lab.etcd.argv[0], "--version"], capture_output=True, check=True).stdout
