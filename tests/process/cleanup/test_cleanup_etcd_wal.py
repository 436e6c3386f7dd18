"""The write-ahead log of a real etcd names its cluster and member."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.etcd import ETCD_34, ETCD_35, cut_to_first_start, encoded, start_etcd
from yrnode.programs.etcd import etcd_wal

each_version = pytest.mark.parametrize("binary", [pytest.param(ETCD_35, id="3.5"), pytest.param(ETCD_34, id="3.4")])


@pytest.mark.long
@each_version
def test_the_log_of_a_real_etcd_names_its_member(binary: Path, tmp_path: Path) -> None:
    if not binary.exists():
        pytest.skip(f"no {binary}")
    folder = tmp_path / "data/member/wal"
    assert etcd_wal.read_wal_identity(folder) is None
    with start_etcd(tmp_path, binary) as etcd:
        header = etcd.call("maintenance/status", {})["header"]
        mine = int(header["cluster_id"]), int(header["member_id"])
        assert etcd_wal.read_wal_identity(folder) == mine
        # Write more than 64 MB, so that the log has a second file.
        value = encoded(b"x" * 1_000_000)
        for n in range(70):
            etcd.call("kv/put", {"key": encoded(f"/k{n % 2}"), "value": value})
        first, second = sorted(folder.glob("*.wal"))
        etcd.kill()
        first.unlink()
        assert etcd_wal.read_wal_identity(folder) == mine
        whole = second.read_bytes()[:4096]
        # A truncated file has the right ids or none, and a damaged one raises nothing.
        for size in range(0, 200):
            second.write_bytes(whole[:size])
            assert etcd_wal.read_wal_identity(folder) in (None, mine)
        for at in range(0, 200):
            second.write_bytes(whole[:at] + bytes([whole[at] ^ 0xFF]) + whole[at + 1 :])
            etcd_wal.read_wal_identity(folder)


@each_version
def test_only_a_log_without_entries_is_unused(binary: Path, tmp_path: Path) -> None:
    if not binary.exists():
        pytest.skip(f"no {binary}")
    folder = tmp_path / "data/member/wal"
    assert not etcd_wal.is_wal_unused(folder)
    with start_etcd(tmp_path, binary) as etcd:
        etcd.stop()
        (log,) = folder.glob("*.wal")
        used = log.read_bytes()[:4096]
        for at in range(200):
            log.write_bytes(used[:at] + bytes([used[at] ^ 0xFF]) + used[at + 1 :])
            assert not etcd_wal.is_wal_unused(folder), f"with damage at byte {at}"
        log.write_bytes(used)
        assert not etcd_wal.is_wal_unused(folder)
        cut_to_first_start(tmp_path / "data")
        assert etcd_wal.is_wal_unused(folder)
        later = log.with_name("0000000000000001-0000000000000009.wal")
        later.touch()
        assert not etcd_wal.is_wal_unused(folder)
        later.unlink()
        # A log that was emptied or overwritten is damaged, which an operator has to see.
        for content in (b"", bytes(4096), b"\xff" * 4096):
            log.write_bytes(content)
            assert not etcd_wal.is_wal_unused(folder)
