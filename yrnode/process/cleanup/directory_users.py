"""Find processes that still use the directory of an ended instance: they listen on a socket in it, or have locked a
file."""

from __future__ import annotations

import functools
import itertools
import os
import socket
import stat
import struct
from collections.abc import Iterable
from pathlib import Path

from yrnode.process.paths import find_status, read_text, walk_files
from yrnode.process.process_table import describe_process

_MAX_ENTRIES = 10_000


def find_directory_user(*paths: Path) -> str:
    """Describe which process uses one of these files and directories, and how, or return an empty string."""
    # Read only if there is a file: the kernel takes more than 10 ms for it.
    get_locks = functools.cache(_read_locks)
    for file in itertools.chain.from_iterable(map(_list_files, paths)):
        info = find_status(file)
        if info is None:
            continue
        if stat.S_ISSOCK(info.st_mode):
            pid = _find_listener(file)
            if pid is not None:
                return f"{describe_process(pid)} listens on the socket {file}"
        elif (info.st_dev, info.st_ino) in (locks := get_locks()):
            return f"{describe_process(locks[info.st_dev, info.st_ino])} has locked {file}"
    return ""


def _list_files(path: Path) -> Iterable[str]:
    return walk_files(path, _MAX_ENTRIES) if path.is_dir() and not path.is_symlink() else [str(path)]


def _find_listener(path: str) -> int | None:
    """Return the pid of the process that listens on a socket, 0 if it is not known, None if there is none.

    The socket itself is tried, because the kernel's list /proc/net/unix can be forged: a socket whose name contains a
    line break adds a line to it.
    """
    try:
        directory = os.open(os.path.dirname(path), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as s:
            # The whole path can be too long for the address of a socket.
            s.connect(f"/proc/self/fd/{directory}/{os.path.basename(path)}")
            return int(struct.unpack("3i", s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])
    except (ConnectionRefusedError, FileNotFoundError):
        return None
    except OSError:
        # Too busy to accept a connection, or a socket of another type.
        return 0
    finally:
        os.close(directory)


def _read_locks() -> dict[tuple[int, int], int]:
    """Return the pids of the processes that have locked a file, by its device and inode."""
    locks = {}
    for line in read_text("/proc/locks").splitlines():
        # "3: FLOCK ADVISORY WRITE 4711 08:01:1234 0 EOF". With "->", a process only waits for the lock.
        words = line.split()
        if "->" not in words and len(words) >= 6:
            major, minor, inode = words[5].split(":")
            locks[os.makedev(int(major, 16), int(minor, 16)), int(inode)] = int(words[4])
    return locks
