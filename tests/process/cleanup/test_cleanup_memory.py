"""Available memory of the host, of control groups and of huge pages, and memory that clients of an ended worker
retain."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.python_builds import create_memory_file
from tests.support.waiting import scale
from yrnode.model.memory import MemoryRequirement, MemoryStatus, RetainedMemory
from yrnode.process import instance_record, process_table
from yrnode.process.instance_record import InstanceRecord, ProcessId
from yrnode.process.launch import InstanceOwner
from yrnode.programs.base.spec import memory
from yrnode.programs.datasystem import worker_memory

MIB = 1024**2
MEMINFO = """MemTotal:       16384 kB
MemAvailable:    8192 kB
HugePages_Total:      10
HugePages_Free:        7
HugePages_Rsvd:        3
HugePages_Surp:        1
Hugepagesize:       2048 kB
"""
V1 = "14 35 0:32 {top} /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n"
V2 = "20 41 0:38 {top} /sys/fs/cgroup rw,relatime shared:9 - cgroup2 cgroup2 rw,nsdelegate\n"


def host(root: Path, cgroup: str = "", mounts: str = "", **files: str) -> Path:
    """Files of /proc and /sys below a directory. In the names of `files`, `__` stands for a slash."""
    given = {
        "proc__meminfo": MEMINFO,
        "proc__self__cgroup": cgroup,
        "proc__self__mountinfo": "23 1 0:2 / / rw - ext4 /dev/vda rw\n" + mounts,
        **files,
    }
    for name, text in given.items():
        path = root / name.replace("__", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root


def test_available_memory_of_the_host(tmp_path: Path) -> None:
    assert memory.read_available_memory(False, host(tmp_path)) == MemoryStatus(8 * MIB, 16 * MIB, "MemAvailable")


def test_reserved_huge_pages_are_not_available(tmp_path: Path) -> None:
    assert memory.read_available_memory(True, host(tmp_path)) == MemoryStatus(8 * MIB, 20 * MIB, "huge pages")
    more = host(tmp_path, proc__sys__vm__nr_overcommit_hugepages="5\n")
    assert memory.read_available_memory(True, more) == MemoryStatus(16 * MIB, 28 * MIB, "huge pages")


def test_unknown_if_the_kernel_reports_nothing(tmp_path: Path) -> None:
    assert memory.read_available_memory(False, tmp_path) is None


@pytest.mark.parametrize(
    ("cgroup", "top", "inside"),
    [
        ("0::/pod/box\n", "/", "pod/box/"),
        # A container with its own namespace of control groups.
        ("0::/\n", "/", ""),
        # Without one, the path is the host's, of which the container sees only a part.
        ("0::/docker/1/box\n", "/docker/1", "box/"),
        ("0::/../other\n", "/", ""),
    ],
)
def test_the_limit_of_a_control_group_version_2(tmp_path: Path, cgroup: str, top: str, inside: str) -> None:
    at = f"sys/fs/cgroup/{inside}"
    files = {"memory.max": f"{6 * MIB}\n", "memory.current": f"{5 * MIB}\n"}
    files["memory.stat"] = f"anon {MIB}\ninactive_file {MIB}\nactive_file {MIB}\nshmem {MIB}\nslab_reclaimable 0\n"
    root = host(tmp_path, cgroup, V2.format(top=top), **{at + k: v for k, v in files.items()})
    found = memory.read_available_memory(False, root)
    assert found is not None
    assert (found.free_bytes, found.total_bytes) == (3 * MIB, 6 * MIB)
    assert found.source == f"memory limit of the control group {(root / at)}"


@pytest.mark.parametrize("own", [0, 512, 2048])
def test_the_limit_of_a_parent_control_group_version_1(tmp_path: Path, own: int) -> None:
    """`own`: the part of the page cache that no group below has. It is a part of the total."""
    files = {}
    for at, limit, used in (
        ("pod/box", 9223372036854771712, 2 * MIB),
        ("pod", 4 * MIB, 3 * MIB),
        (".", 2**62, 9 * MIB),
    ):
        folder = f"sys/fs/cgroup/memory/{at}"
        files[f"{folder}/memory.limit_in_bytes"] = f"{limit}\n"
        files[f"{folder}/memory.usage_in_bytes"] = f"{used}\n"
        totals = "total_active_file 2048\ntotal_inactive_file 2048\n"
        files[f"{folder}/memory.stat"] = f"cache 9\nactive_file {own}\ninactive_file {own}\n{totals}"
    root = host(
        tmp_path, "9:pids:/x\n4:cpu,memory:/pod/box\n0::/\n", V1.format(top="/") + V2.format(top="/"), **files
    )
    found = memory.read_available_memory(False, root)
    assert found is not None
    assert (found.free_bytes, found.total_bytes) == (MIB + 4096, 4 * MIB)
    assert found.source.endswith("/sys/fs/cgroup/memory/pod")


def test_a_control_group_without_a_limit(tmp_path: Path) -> None:
    root = host(tmp_path, "0::/\n", V2.format(top="/"), sys__fs__cgroup__memory="")
    (root / "sys/fs/cgroup/memory.max").write_text("max\n")
    (root / "sys/fs/cgroup/memory.current").write_text("5\n")
    assert memory.read_available_memory(False, root) == MemoryStatus(8 * MIB, 16 * MIB, "MemAvailable")


def test_available_memory_of_this_host() -> None:
    found = memory.read_available_memory(False)
    assert found is not None
    assert 0 < found.free_bytes < found.total_bytes


CLIENT = """
import mmap, os, sys, time
fd = int(sys.argv[1])
held = mmap.mmap(fd, os.fstat(fd).st_size, mmap.MAP_SHARED, mmap.PROT_READ)
os.close(fd)
print(flush=True)
time.sleep(60)
"""


@contextmanager
def client(fd: int) -> Iterator[subprocess.Popen[bytes]]:
    """A process that maps the file, uses nothing of it and closes it, as the SDK does."""
    argv = [sys.executable, "-c", CLIENT, str(fd)]
    with subprocess.Popen(argv, pass_fds=[fd], stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        try:
            yield process
        finally:
            process.kill()


def region(size: int, filled: int) -> int:
    fd = create_memory_file("datasystem")
    os.ftruncate(fd, size)
    os.pwrite(fd, b"x" * filled, 0)
    return fd


def remember(owner: InstanceOwner, component: str, pid: int) -> None:
    proc = process_table.read_process(pid)
    assert proc is not None
    ident = ProcessId(proc.pid, proc.start_ticks)
    boot = process_table.read_boot_id()
    kept = InstanceRecord(
        component, "i1", 1, f"{owner.name}/{component}/i1", str(owner.state_dir), boot, 0, ident, ident
    )
    kept.save(instance_record.get_record_path(owner.run_dir, component))


def test_clients_retain_the_memory_of_an_ended_worker(tmp_path: Path) -> None:
    owner, need = InstanceOwner("test/n0", tmp_path, tmp_path / "run"), MemoryRequirement(64 * MIB)
    fd = region(32 * MIB, 3 * MIB)
    # The clients have used nothing of the file, but keep all of it. Only root can read its size.
    size = 3 * MIB if os.geteuid() == 0 else 32 * MIB
    with client(fd) as first, client(fd) as second:
        os.close(fd)
        for process, name in ((first, "rank/serve/0"), (second, "rank/serve/1")):
            remember(owner, name, process.pid)
        assert RetainedMemory(
            size, frozenset({"rank/serve/0", "rank/serve/1"})
        ) in worker_memory.find_retained_memory(need, owner)
        first.kill()
        first.wait(scale(10))
        assert RetainedMemory(size, frozenset({"rank/serve/1"})) in worker_memory.find_retained_memory(need, owner)
        second.kill()
        second.wait(scale(10))
        assert not [h for h in worker_memory.find_retained_memory(need, owner) if "rank/serve/1" in h.holders]


def test_retained_huge_pages_count_as_a_whole(tmp_path: Path) -> None:
    owner = InstanceOwner("test/n0", tmp_path, tmp_path / "run")
    fd = region(32 * MIB, MIB)
    with client(fd) as process:
        os.close(fd)
        held = worker_memory.find_retained_memory(MemoryRequirement(64 * MIB, huge_pages=True), owner)
        assert [h.size_bytes for h in held if any(f"pid {process.pid} " in x for x in h.holders)] == [32 * MIB]


def test_the_memory_of_a_running_worker_is_not_retained(tmp_path: Path) -> None:
    owner = InstanceOwner("test/n0", tmp_path, tmp_path / "run")
    fd = region(32 * MIB, MIB)
    with client(fd) as process:
        seen = [
            h
            for h in worker_memory.find_retained_memory(MemoryRequirement(64 * MIB), owner)
            if any(f"pid {process.pid} " in x for x in h.holders)
        ]
        assert len(seen) == 1
        rename = f"open('/proc/self/comm', 'w').write({worker_memory.WORKER!r})\n{CLIENT}"
        with subprocess.Popen(
            [sys.executable, "-c", rename, str(fd)], pass_fds=[fd], stdout=subprocess.PIPE
        ) as worker:
            assert worker.stdout is not None
            worker.stdout.readline()
            after = worker_memory.find_retained_memory(MemoryRequirement(64 * MIB), owner)
            worker.kill()
        assert not [h for h in after if any(f"pid {process.pid} " in x for x in h.holders)]
    os.close(fd)
