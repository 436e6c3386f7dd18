"""File systems that a test can freeze: ext4 by `fsfreeze`, which blocks writes, and FUSE by stopping its server,
which blocks reads too."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.waiting import wait_until


class FreezableMount:
    """Mounts a new file system on `path`."""

    def __init__(self, path: Path, kind: str) -> None:
        bindfs = shutil.which("bindfs", path=f"{os.environ.get('YRNODE_TEST_PARTS', '')}:{os.defpath}")
        if os.geteuid() != 0 or (kind == "fuse" and bindfs is None):
            pytest.skip("needs root, and bindfs from tests/tools/debian_parts.sh")
        self.path, self._backing = path, Path(tempfile.mkdtemp(prefix="yrt-", dir="/tmp"))
        self._server: subprocess.Popen[bytes] | None = None
        path.mkdir(exist_ok=True)
        assert not path.is_mount()
        if kind == "fuse":
            libraries = ":".join(map(str, Path(str(bindfs)).parents[1].glob("lib/*-linux-gnu")))
            argv = [str(bindfs), "-f", str(self._backing), str(path)]
            self._server = subprocess.Popen(argv, env={"LD_LIBRARY_PATH": libraries}, start_new_session=True)
        else:
            image = self._backing / "image"
            subprocess.run(["mkfs.ext4", "-q", image, "1G"], check=True, capture_output=True)
            subprocess.run(["mount", "-o", "loop", image, path], check=True)
        wait_until(path.is_mount, 30)
        self._device = path.stat().st_dev

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        # On any other directory, fsfreeze would freeze a file system of the host.
        assert self.path.stat().st_dev == self._device != self.path.parent.stat().st_dev
        if self._server is None:
            freeze, thaw, target = "fsfreeze -f", "fsfreeze -u", str(self.path)
        else:
            freeze, thaw, target = "kill -STOP", "kill -CONT", str(self._server.pid)
        # The shell thaws when its input is closed, so also if this process is killed.
        argv, pipe = ["sh", "-c", f'{freeze} "$0" || exit; echo; read _; {thaw} "$0"', target], subprocess.PIPE
        with subprocess.Popen(argv, stdin=pipe, stdout=pipe, start_new_session=True) as shell:
            assert shell.stdout is not None
            assert shell.stdout.readline()
            yield
        assert shell.returncode == 0

    def close(self) -> None:
        # lazily: a process of a failed test may still be in it
        subprocess.run(["umount", "-l", self.path], check=True)
        if self._server is not None:
            self._server.kill()
            self._server.wait()
        shutil.rmtree(self._backing)
