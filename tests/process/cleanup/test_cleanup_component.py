"""Before a start: leftovers are removed, and what may belong to something else delays the start."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.process_lab import HOLD_PORT, PATH, clean_up, gone, marks_of
from tests.support.etcd import free_port
from tests.support.waiting import until
from yrnode.model.cause import Reason
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec, RequiredPort
from yrnode.process import instance_token
from yrnode.process.cleanup import component_cleanup, orphans
from yrnode.process.cleanup.component_cleanup import clean_up_component
from yrnode.process.cleanup.shared_memory import remove_instance_memory
from yrnode.process.cleanup.stale_files import remove_stale_files
from yrnode.process.launch import InstanceOwner
from yrnode.process.process_table import ProcessInfo
from yrnode.process.shared_memory import SharedMemorySegment
from yrnode.process.termination import FindProcesses


def owner(home: Path) -> InstanceOwner:
    return InstanceOwner("c/n0", home, home / "run")


def spec(home: Path, port: int, *stale: Path) -> ComponentSpec:
    return ComponentSpec(
        "worker",
        "worker",
        Tier.CACHE,
        ("true",),
        {},
        home / "worker",
        home / "worker.log",
        stop_grace_s=0.3,
        required_ports=(RequiredPort("127.0.0.1", port, "datasystem.port"),),
        stale_paths=stale,
    )


async def test_a_start_without_leftovers_changes_nothing(tmp_path: Path) -> None:
    assert await clean_up(spec(tmp_path, free_port()), owner(tmp_path)) is None
    assert list(tmp_path.iterdir()) == []


async def test_an_orphan_is_ended_and_its_files_are_removed(tmp_path: Path) -> None:
    port, liveness = free_port(), tmp_path / "worker/liveness"
    liveness.parent.mkdir()
    liveness.write_text("liveness check success")
    env = {**PATH, **marks_of(tmp_path, "c/n0/worker/1")}
    argv = [sys.executable, "-S", "-c", HOLD_PORT, str(port)]
    with subprocess.Popen(argv, env=env, cwd=liveness.parent, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"up\n"
        noted: list[tuple[str, int]] = []
        note = lambda kind, count: noted.append((kind.value, count))  # noqa: E731
        assert await clean_up_component(spec(tmp_path, port, liveness), owner(tmp_path), (), note) is None
        await until(lambda: gone(child.pid))
    assert not liveness.exists()
    assert noted == [("process", 1), ("file", 1), ("memory", 0)]


async def test_a_port_in_use_delays_the_start_and_names_the_process(tmp_path: Path) -> None:
    stale = tmp_path / "liveness"
    stale.write_text("x")
    with socket.create_server(("127.0.0.1", free_port())) as s:
        port = s.getsockname()[1]
        found = await clean_up(spec(tmp_path, port, stale), owner(tmp_path))
    assert found is not None
    assert found.reason is Reason.PORT_IN_USE
    for text in (f"127.0.0.1:{port} (datasystem.port)", f"pid {os.getpid()} ("):
        assert text in found.message
    assert stale.exists(), "a process that may still run uses it"


async def test_an_orphan_that_cannot_be_ended_delays_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = ProcessInfo(7, "worker", "D", 1, 7, 1)

    async def end_none(processes: list[ProcessInfo], find: FindProcesses, grace_s: float, **_) -> list[ProcessInfo]:
        return processes

    monkeypatch.setattr(instance_token, "scan_marked_processes", lambda prefix, _: {f"{prefix}worker/1": [process]})
    monkeypatch.setattr(orphans, "find_own_processes", lambda *_: [process])
    monkeypatch.setattr(component_cleanup, "end_processes", end_none)
    found = await clean_up(spec(tmp_path, free_port()), owner(tmp_path))
    assert found is not None
    assert found.reason is Reason.LEFTOVERS
    assert str(process) in found.message


async def test_a_file_that_cannot_be_removed_delays_the_start(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    found = await clean_up(spec(tmp_path, free_port(), tmp_path / "file/x"), owner(tmp_path))
    assert found is not None
    assert found.reason is Reason.LEFTOVERS
    assert str(tmp_path / "file") in found.message


# Files of ended instances are removed.


def test_files_directories_and_sockets_are_removed_and_missing_ones_ignored(tmp_path: Path) -> None:
    file, folder, sock = tmp_path / "liveness", tmp_path / "uds", tmp_path / "sock"
    file.write_text("x")
    (folder / "deep").mkdir(parents=True)
    (folder / "deep/x").write_text("x")
    with socket.socket(socket.AF_UNIX) as s:
        s.bind(str(sock))
    kept = tmp_path / "kept"
    kept.write_text("x")
    stale = (file, folder, sock, tmp_path / "none", tmp_path / "none/deeper")
    remove_stale_files(stale)
    remove_stale_files(stale)
    assert list(tmp_path.iterdir()) == [kept]


def test_links_are_removed_but_not_followed(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "x").write_text("x")
    folder = tmp_path / "probe"
    folder.mkdir()
    (folder / "link").symlink_to(outside)
    link, broken = tmp_path / "uds", tmp_path / "broken"
    link.symlink_to(outside)
    broken.symlink_to(tmp_path / "none")
    remove_stale_files((link, folder, broken))
    assert (outside / "x").read_text() == "x"
    assert list(tmp_path.iterdir()) == [outside]


def test_a_file_that_cannot_be_removed_raises(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    with pytest.raises(OSError, match="Not a directory") as e:
        remove_stale_files((file / "below",))
    assert e.value.filename is not None


def test_missing_shared_memory_is_ignored(tmp_path: Path) -> None:
    assert (
        remove_instance_memory(tmp_path, [SharedMemorySegment(f"/dev/shm/yrnode-test-{os.getpid()}-none", 1, 1)])
        == []
    )
