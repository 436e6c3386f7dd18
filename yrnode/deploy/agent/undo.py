"""Further functions of the agent, which save, restore and remove what a deployment changes.

A removal must work with a broken installation or image, so this too needs only Python 3.7.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import pwd
import shutil
import socket
import stat
import struct
from pathlib import Path
from typing import Any

_WEIGHT_SUFFIXES = (".safetensors", ".gguf")
_WEIGHT_PREFIXES = ("models--", "pytorch_model")
_ACL = "system.posix_acl_access"
_ACL_USER = 2
_NETLINK_NETFILTER = 12
_REQUEST = 1
_ACKNOWLEDGE = 4
_ERROR_REPLY = 2
_BATCH_BEGIN = 16
_BATCH_END = 17
_NFTABLES = 10
_GET_TABLE = _NFTABLES << 8 | 1
_DELETE_TABLE = _NFTABLES << 8 | 2
_TABLE_NAME = 1
_FAMILIES = {"inet": 1, "ip": 2}


def save_file(path: str) -> dict[str, Any] | None:
    """Return what `restore_file` needs, or None if there is no file or link."""
    if os.path.islink(path):
        return {"link": os.readlink(path)}
    if not os.path.isfile(path):
        return None
    info = os.stat(path)
    return {
        "content": Path(path).read_bytes().hex(),
        "mode": stat.S_IMODE(info.st_mode),
        "owner": [info.st_uid, info.st_gid],
        "modified_ns": info.st_mtime_ns,
    }


def restore_file(path: str, saved: dict[str, Any]) -> None:
    new = f"{path}.yrnode-new"
    remove_paths(new)
    if "link" in saved:
        os.symlink(saved["link"], new)
    else:
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(bytes.fromhex(saved["content"]))
            file.flush()
            os.fchown(file.fileno(), *saved["owner"])
            os.fchmod(file.fileno(), saved["mode"])
            os.utime(file.fileno(), ns=(saved["modified_ns"], saved["modified_ns"]))
            os.fsync(file.fileno())
    os.replace(new, path)


def list_directories(*paths: str) -> dict[str, list[str]]:
    """Return the names in each directory that exists."""
    return {path: sorted(os.listdir(path)) for path in paths if os.path.isdir(path)}


def find_protected(paths: list[str], protected: list[str]) -> list[str]:
    """Return those of `paths` that are links to directories, or that contain weights or one of `protected`."""
    targets = [*protected, *map(os.path.realpath, protected)]

    def is_protected(path: str) -> bool:
        prefixes = (f"{path}/", f"{os.path.realpath(path)}/")
        if os.path.islink(path) or any(f"{target}/".startswith(prefixes) for target in targets):
            return True
        names = (name for _, directories, files in os.walk(path) for name in (*directories, *files))
        return any(name.endswith(_WEIGHT_SUFFIXES) or name.startswith(_WEIGHT_PREFIXES) for name in names)

    return [path for path in paths if os.path.isdir(path) and is_protected(path)]


def remove_paths(*paths: str) -> None:
    """Remove files and whole directories. No link is followed."""
    for path in filter(os.path.lexists, paths):
        if stat.S_ISDIR(os.lstat(path).st_mode):
            shutil.rmtree(path)
        else:
            os.unlink(path)


def remove_empty_directories(*paths: str) -> None:
    for path in paths:
        with contextlib.suppress(OSError):
            os.rmdir(path)


def find_components(state_dir: str) -> list[str]:
    """Return the pids of the processes whose environment names this `state_dir`.

    That does not prove that yrnode has started them, so they must not be signalled.
    """
    mark = os.fsencode(f"YRNODE_STATE_DIR={state_dir}")
    pids = []
    for file in map(Path, glob.glob("/proc/[0-9]*/environ")):
        with contextlib.suppress(OSError):
            if mark in file.read_bytes().split(b"\0"):
                pids.append(file.parent.name)
    return pids


def revoke_access(user: str, *paths: str) -> None:
    """Remove the user's ownership of these paths and its ACL on them, because a later user may get the same ID."""
    uid = pwd.getpwnam(user).pw_uid
    for path in filter(os.path.exists, paths):
        if os.stat(path).st_uid == uid:
            os.chown(path, 0, 0)
        with contextlib.suppress(OSError):
            entries = struct.iter_unpack("<HHI", os.getxattr(path, _ACL)[4:])
            if [number for kind, _, number in entries if kind == _ACL_USER] == [uid] and os.path.isfile(path):
                os.chmod(path, 0o600)
                os.removexattr(path, _ACL)


def has_table(family: str, name: str) -> bool:
    """Return whether this nftables table exists.

    The kernel is queried directly, because only the image may have had the program nft.
    """
    with contextlib.suppress(OSError):
        return not _send_to_netfilter(_pack_table_message(_GET_TABLE, family, name))
    return False


def delete_table(family: str, name: str) -> None:
    begin, end = (_pack_message(kind, _REQUEST, socket.AF_UNSPEC) for kind in (_BATCH_BEGIN, _BATCH_END))
    error = _send_to_netfilter(begin + _pack_table_message(_DELETE_TABLE, family, name) + end)
    if error not in (0, errno.ENOENT):
        raise OSError(error, os.strerror(error), f"the nftables table {name}")


def _pack_table_message(kind: int, family: str, name: str) -> bytes:
    value = name.encode() + b"\0"
    attribute = struct.pack("=HH", struct.calcsize("=HH") + len(value), _TABLE_NAME) + value
    padding = bytes(-len(attribute) % 4)
    return _pack_message(kind, _REQUEST | _ACKNOWLEDGE, _FAMILIES[family], attribute + padding)


def _pack_message(kind: int, flags: int, family: int, attributes: bytes = b"") -> bytes:
    body = struct.pack("!BxH", family, _NFTABLES) + attributes
    return struct.pack("=IHH8x", struct.calcsize("=IHH8x") + len(body), kind, flags) + body


def _send_to_netfilter(messages: bytes) -> int:
    """Send netlink messages to the kernel's netfilter, and return the errno of its reply, or 0."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as kernel:
        kernel.settimeout(30)
        kernel.send(messages)
        kind, error = struct.unpack_from("=4xH10xi", kernel.recv(65536))
    return -int(error) if kind == _ERROR_REPLY else 0
