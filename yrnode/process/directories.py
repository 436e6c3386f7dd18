"""Give each component's directories to its user, and let other components connect to the sockets in them."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import struct
from collections.abc import Collection
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import make_passable, open_fd
from yrnode.relay.protocol.access_log import MARK_FILE, list_log_files

_ACCESS_ACL = "system.posix_acl_access"
_DEFAULT_ACL = "system.posix_acl_default"
_ACL_VERSION = 2
_OWNER = 0x01
_USER = 0x02
_GROUP = 0x04
_MASK = 0x10
_OTHER = 0x20
_NO_ID = 0xFFFFFFFF
_ALL = 7
_READ = 4
_WRITE = 2
_SEARCH = 1


def prepare_directories(spec: ComponentSpec) -> None:
    """Create the component's directories, give them to its user, and let its clients connect to its sockets."""
    for directory in (spec.working_dir, *spec.created_dirs):
        _create_directory(directory, spec)
    prepare_access_log(spec)
    if spec.account is not None:
        _give_directories(spec, spec.account.uid, spec.account.gid)
        renew_key_access(spec)
    elif os.geteuid() == 0:
        # They may belong to a user that the cluster file no longer names. Where the file system refuses the change,
        # root can use them all the same.
        with contextlib.suppress(PermissionError):
            _give_directories(spec, 0, 0)
    if spec.clients:
        for directory in spec.created_dirs:
            allow_connecting(directory, spec.clients)


def prepare_access_log(spec: ComponentSpec) -> None:
    """Give the component its directory for that log. Called again and again, because an operator may remove it."""
    if spec.access_log_dir is None:
        return
    # The component reports the lines that it cannot write.
    with contextlib.suppress(OSError):
        _create_marked_directory(spec.access_log_dir)
        _open_parent(spec.access_log_dir, spec)
        owner = (spec.account.uid, spec.account.gid) if spec.account else (os.geteuid(), os.getegid())
        _give_access_log(spec.access_log_dir, *owner)


def _create_marked_directory(directory: Path) -> None:
    """Create a directory with yrnode's mark.

    An existing one gets none, because `log_dir` may be shared with other programs.
    """
    if os.path.lexists(directory):
        return
    make_passable(directory)
    try:
        (directory / MARK_FILE).touch(exist_ok=False)
    except OSError:
        # Otherwise it would count as foreign at the next call.
        directory.rmdir()
        raise


def _give_access_log(directory: Path, uid: int, gid: int) -> None:
    """Change the owner of a marked directory and of the log's files. No link is followed."""
    with open_fd(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW) as fd:
        if os.fstat(fd).st_uid == uid or MARK_FILE not in os.listdir(fd):
            return
        for file in list_log_files(directory):
            with contextlib.suppress(FileNotFoundError):
                _give_entry(file.name, fd, uid, gid)
        # Last, so that an interrupted change is repeated.
        os.fchown(fd, uid, gid)


def _create_directory(directory: Path, spec: ComponentSpec) -> None:
    make_passable(directory)
    _open_parent(directory, spec)


def _open_parent(directory: Path, spec: ComponentSpec) -> None:
    """Let the component's user pass the directory above this one."""
    info = directory.parent.stat()
    if spec.account is not None and info.st_uid == os.geteuid() and not info.st_mode & stat.S_IXOTH:
        # One of the node's directories, whose mode an operator may have changed.
        directory.parent.chmod(stat.S_IMODE(info.st_mode) | stat.S_IXGRP | stat.S_IXOTH)


def renew_key_access(spec: ComponentSpec) -> None:
    """Let the component's user read its private key. Called again and again, because the file may be replaced."""
    if spec.account is not None and spec.private_key is not None and is_private(spec.private_key):
        try:
            # Its owner and mode stay.
            os.setxattr(spec.private_key, _ACCESS_ACL, _encode_acl(_READ | _WRITE, [spec.account.uid], _READ))
        except OSError as e:
            if e.errno != errno.EOPNOTSUPP:
                raise
            # The file system has no ACLs.
            os.chown(spec.private_key, spec.account.uid, -1)


def _give_directories(spec: ComponentSpec, uid: int, gid: int) -> None:
    for directory in (spec.working_dir, *spec.created_dirs):
        give_tree(directory, uid, gid)
    if spec.data_dir is not None and spec.data_dir.exists() and not list_foreign_entries(spec.data_dir):
        give_tree(spec.data_dir, uid, gid)


def list_foreign_entries(data_dir: Path) -> list[str]:
    """Return the entries in etcd's data directory that are not etcd's.

    An operator may have named a directory that has other content.
    """
    own = ("member", "yrnode.json", "lost+found", ".")
    return sorted(name for name in os.listdir(data_dir) if not name.startswith(own))


def give_tree(top: Path, uid: int, gid: int) -> None:
    """Change the owner of a directory and of everything in it.

    The directory itself may be a link that an operator made. Below it no link is followed, because the previous owner
    may have made it.
    """
    top = top.resolve()
    if top.stat().st_uid == uid:
        return
    # Below a thousand nested directories the owner stays.
    with contextlib.suppress(RecursionError):
        for _, directories, files, directory_fd in os.fwalk(top):
            for name in (*directories, *files):
                with contextlib.suppress(FileNotFoundError):
                    _give_entry(name, directory_fd, uid, gid)
    # Last, so that an interrupted change is repeated.
    os.chown(top, uid, gid)


def _give_entry(name: str, directory_fd: int, uid: int, gid: int) -> None:
    # Checked and changed by its descriptor: the name may lead to another file at any time.
    with open_fd(name, os.O_PATH | os.O_NOFOLLOW, directory_fd) as fd:
        info = os.fstat(fd)
        # A file with several names may have one outside of the directory.
        if stat.S_ISDIR(info.st_mode) or (info.st_nlink == 1 and not stat.S_ISLNK(info.st_mode)):
            os.chown(f"/proc/self/fd/{fd}", uid, gid)


def allow_connecting(directory: Path, users: Collection[int]) -> None:
    """Let these users connect to all sockets that will be created in the directory and below it.

    That takes the right to write to the socket and to search the directories above it. The default ACL applies to
    each new socket, whatever the umask of its process.
    """
    os.setxattr(directory, _ACCESS_ACL, _encode_acl(_ALL, users, _SEARCH))
    os.setxattr(directory, _DEFAULT_ACL, _encode_acl(_ALL, users, _SEARCH | _WRITE))


def is_private(path: Path) -> bool:
    """Whether only yrnode's own user can use the file. Access to other files is decided by their owners."""
    info = path.stat()
    return info.st_uid == os.geteuid() and not info.st_mode & 0o077


def _encode_acl(owner_rights: int, users: Collection[int], user_rights: int) -> bytes:
    """Return an ACL with these rights for the owner and for these users, and none for others."""
    entries = [
        (_OWNER, owner_rights, _NO_ID),
        *((_USER, user_rights, uid) for uid in sorted(set(users))),
        (_GROUP, 0, _NO_ID),
        (_MASK, user_rights, _NO_ID),
        (_OTHER, 0, _NO_ID),
    ]
    return struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
