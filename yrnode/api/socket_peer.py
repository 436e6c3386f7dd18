"""Identifies the process at the other end of a Unix socket, as reported by the kernel."""

from __future__ import annotations

import asyncio
import os
import shlex
import socket
import struct
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web

from yrnode.config.file_permissions import find_user_name
from yrnode.model.identity import OPERATOR_HEADER, Requester, parse_operator
from yrnode.model.redaction import shorten_text
from yrnode.process import process_table
from yrnode.telemetry.log import escape_control_characters

MAX_COMMAND_LENGTH = 80
USER_LOOKUP_TIMEOUT_S = 1.0
"""User names may come from a directory server that does not respond."""
_NO_LOGIN = 2**32 - 1


@dataclass(frozen=True)
class SocketPeer:
    """The process that has connected."""

    pid: int
    """0 if it is in another PID namespace."""
    uid: int

    def __str__(self) -> str:
        return f"uid {self.uid}, pid {self.pid}"

    async def identify(self) -> Requester:
        """Return the user who has connected.

        After sudo, that is the one who has logged in, and the identity has both.
        """
        try:
            return await asyncio.wait_for(asyncio.to_thread(self._identify), USER_LOOKUP_TIMEOUT_S)
        except asyncio.TimeoutError:
            return Requester(f"uid {self.uid}", str(self))

    def _identify(self) -> Requester:
        user = find_user_name(self.uid)
        users = user
        login = _read_login_uid(self.pid)
        if login is not None and login != self.uid:
            user = find_user_name(login) or f"uid {login}"
            users += f", logged in as {user}"
        ids = f"{self}: {_format_command(self.pid)}"
        return Requester(user or f"uid {self.uid}", f"{users} ({ids})" if users else ids)


def is_control_socket(request: web.Request) -> bool:
    connection: socket.socket | None = request.get_extra_info("socket")
    return connection is not None and connection.family == socket.AF_UNIX


def get_socket_peer(request: web.Request) -> SocketPeer:
    """Return the client's process and user. Raises ConnectionError if it has disconnected."""
    if request.transport is None:
        raise ConnectionResetError("the client has disconnected")
    client: socket.socket = request.transport.get_extra_info("socket")
    pid, uid, _ = struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return SocketPeer(pid, uid)


async def identify_requester(request: web.Request) -> Requester:
    """Return the user who has sent a request, with the operator that the command names.

    Only the user is certain. A user who may change the cluster can name any operator.
    """
    requester = await get_socket_peer(request).identify()
    if operator := parse_operator(request.headers.get(OPERATOR_HEADER, "")):
        return Requester(requester.user, f"{operator}, as {requester.identity}", operator)
    return requester


def _read_login_uid(pid: int) -> int | None:
    """Return the user that has logged in, which sudo does not change. None if it is unknown."""
    with suppress(OSError, ValueError):
        uid = int(Path(f"/proc/{pid}/loginuid").read_text())
        return None if uid == _NO_LOGIN else uid
    return None


def _format_command(pid: int) -> str:
    """Return the command line, without the interpreter of a Python script."""
    try:
        argv = process_table.read_argv(pid)
        if argv and os.path.basename(argv[0]).startswith("python"):
            script = argv[2:] if argv[1:2] == ["-I"] else argv[1:]
            if script and not script[0].startswith("-"):
                argv = [os.path.basename(script[0]), *script[1:]]
    except (OSError, ValueError):
        argv = []
    return shorten_text(escape_control_characters(shlex.join(argv)), MAX_COMMAND_LENGTH) or "process has ended"
