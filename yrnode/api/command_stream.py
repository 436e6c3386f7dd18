"""Runs a yrnode command for a client of the peer API, and sends the JSON lines that it prints.

A process of its own reads the files and redacts the secrets, exactly as for an operator on this node. So a large log
or a dead mount costs the daemon neither memory nor time.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Sequence

from aiohttp import web

from yrnode.api.request_limits import create_overload_response
from yrnode.process.spawn import spawn_process
from yrnode.programs.base.preflight.command import close_pipes

HEARTBEAT_S = 5.0
"""After this time without output, an empty line shows the client that this node is alive."""
SEND_TIMEOUT_S = 60.0
"""How long a client may leave the output unread."""
EXIT_TIMEOUT_S = 2.0
_BLOCK_BYTES = 256 * 1024


class CommandStreams:
    """The running commands of one kind, at most `limit`."""

    def __init__(self, name: str, limit: int) -> None:
        self._name = name
        self._limit = limit
        self._running = 0

    async def send_output(self, request: web.Request, argv: Sequence[str]) -> web.StreamResponse:
        """Run a command and stream its output. The command ends when the client is gone."""
        if self._running >= self._limit:
            return create_overload_response(f"yrnode {self._name} already runs for {self._running} other requests")
        self._running += 1
        try:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
            child = await asyncio.to_thread(spawn_process, argv, cwd="/", start_new_session=True, **pipes)
            try:
                return await self._relay_output(request, child)
            finally:
                await asyncio.to_thread(_end_command, child)
        finally:
            self._running -= 1

    async def _relay_output(self, request: web.Request, child: subprocess.Popen[bytes]) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        response.force_close()
        await response.prepare(request)
        try:
            await _copy_lines(child, response)
            if code := await asyncio.to_thread(child.wait):
                error = json.dumps({"error": f"yrnode {self._name} exited with code {code}; run it on that node"})
                await _send(response, f"\n{error}\n".encode())
            await asyncio.wait_for(response.write_eof(), SEND_TIMEOUT_S)
        except (asyncio.TimeoutError, ConnectionError):
            if request.transport is not None:
                request.transport.abort()
        return response


async def _copy_lines(child: subprocess.Popen[bytes], response: web.StreamResponse) -> None:
    if child.stdout is None:
        return
    is_between_lines = True
    while True:
        reading = asyncio.get_running_loop().run_in_executor(None, os.read, child.stdout.fileno(), _BLOCK_BYTES)
        while not (await asyncio.wait([reading], timeout=HEARTBEAT_S))[0]:
            await _send(response, b"\n" if is_between_lines else b"")
        if not (data := reading.result()):
            return
        await _send(response, data)
        is_between_lines = data.endswith(b"\n")


async def _send(response: web.StreamResponse, data: bytes) -> None:
    await asyncio.wait_for(response.write(data), SEND_TIMEOUT_S)


def _end_command(child: subprocess.Popen[bytes]) -> None:
    """End a command, with SIGINT first, after which it ends the programs that it has started."""
    child.send_signal(signal.SIGINT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(EXIT_TIMEOUT_S)
    child.kill()
    child.wait()
    close_pipes(child)
