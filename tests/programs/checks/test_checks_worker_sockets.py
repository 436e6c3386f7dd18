"""The files of the sockets that a process listens on."""

import os
import socket
import subprocess
from pathlib import Path

import pytest

from tests.programs.checks.conftest import create_context
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.datasystem.worker_sockets import WorkerSocketsCheck, list_listening_sockets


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
