"""A power cut for one directory: only the contents and the names that were synced remain.

As a program, it is yrnode on such a disk. Arguments: state_dir, the ID of the boot, the seconds by which the wall
clock is ahead, and then the command line of yrnode.
"""

import contextlib
import json
import os
import sys
import threading
import time
from pathlib import Path
from unittest import mock


class SyncedDisk:
    def __init__(self, directory):
        self._directory = directory
        self._copies = directory.with_name("synced")
        self._copies.mkdir(exist_ok=True)
        self._lock = threading.Lock()
        directory.mkdir(exist_ok=True)

    @contextlib.contextmanager
    def record_syncs(self):
        for path in (self._directory, *self._list_files()):
            self._copy(path)
        with mock.patch.multiple(os, fsync=self._sync, fdatasync=self._sync):
            yield

    def _sync(self, fd):
        with self._lock:
            self._copy(Path(f"/proc/self/fd/{fd}"))

    def _copy(self, path):
        new = self._copies / "new"
        if path.is_file():
            new.write_bytes(path.read_bytes())
            new.replace(self._copies / str(path.stat().st_ino))
        elif path.samefile(self._directory):
            new.write_text(json.dumps({entry.name: entry.inode() for entry in os.scandir(path) if entry.is_file()}))
            new.replace(self._copies / "names")

    def _list_files(self):
        return [path for path in self._directory.iterdir() if path.is_file()]

    def read_synced(self):
        """Return the contents by name."""
        inodes = json.loads((self._copies / "names").read_text())
        copies = {name: self._copies / str(inode) for name, inode in inodes.items()}
        return {name: copy.read_bytes() if copy.exists() else b"" for name, copy in copies.items()}

    def cut_power(self):
        synced = self.read_synced()
        for path in self._list_files():
            if path.name not in synced:
                path.unlink()
        for name, content in synced.items():
            (self._directory / name).write_bytes(content)

    def build_prefix(self, boot_id, ahead_s):
        return sys.executable, __file__, str(self._directory), boot_id, str(ahead_s)


def run_daemon():
    # Modules of this directory have the names of other packages.
    del sys.path[0]
    from yrnode.cli.main import main

    _, directory, boot_id, ahead_s, *sys.argv = sys.argv
    time.time = lambda: time.time_ns() / 1e9 + float(ahead_s)
    mock.patch("yrnode.process.process_table.read_boot_id", return_value=boot_id).start()
    with SyncedDisk(Path(directory)).record_syncs():
        return main()


if __name__ == "__main__":
    sys.exit(run_daemon())
