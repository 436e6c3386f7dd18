"""Read and write files with the rights of a component's user.

A component's directory belongs to its user, who can put links, pipes and files with any mode there. If yrnode wrote
there as root, such a link could make it change any file of the host.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager

from yrnode.model.spec import Account

_LIBC = ctypes.CDLL(None, use_errno=True)


@contextmanager
def use_rights_of(account: Account | None) -> Iterator[None]:
    """Let this thread use files with the rights of the account inside the block.

    None changes nothing. Other threads keep their rights, but a thread that is started in the block does not. The
    block must not await: other tasks of the event loop would run with these rights.
    """
    if account is None or os.geteuid() != 0:
        yield
        return
    if os.getgroups():
        # The thread would keep these groups in the block. Root does not need them.
        os.setgroups([])
    _LIBC.setfsgid(account.gid)
    _LIBC.setfsuid(account.uid)
    try:
        # setfsuid returns the previous id, whether it fails or not. An invalid id changes nothing.
        if _LIBC.setfsuid(-1) != account.uid:
            raise PermissionError(f"cannot act as {account.name}")
        yield
    finally:
        _LIBC.setfsuid(0)
        _LIBC.setfsgid(0)
