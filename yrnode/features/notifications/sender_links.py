"""The connections between the senders. Each accepts the others, and writes its report to them, one in each line.

Nothing is read from an accepted connection, and a report contains no secret and no text of a log.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from yrnode.features.notifications.decisions import SILENT_AFTER_S
from yrnode.features.notifications.records import SenderContact, SenderReport
from yrnode.node import background
from yrnode.store import codec
from yrnode.util.timing import run_with_timeout

CONNECT_TIMEOUT_S = 2.0
RECONNECT_S = 0.5
MAX_CONNECTIONS = 32
"""One more closes the oldest one."""


@dataclass(frozen=True)
class SenderAddresses:
    """Where this node and the other senders listen. `by_node`: the addresses of all senders."""

    cluster: str
    node: str
    by_node: Mapping[str, str]
    port: int


class SenderLinks:
    """Exchanges reports with the other senders, and calls `receive` with each of theirs."""

    def __init__(self, addresses: SenderAddresses, receive: Callable[[SenderReport], None]) -> None:
        self.addresses = addresses
        others = [node for node in addresses.by_node if node != addresses.node]
        self.contacts = dict.fromkeys(others, SenderContact(time.monotonic()))
        self.listen_error = ""
        self._receive = receive
        self._line = b""
        self._server: asyncio.Server | None = None
        self._readers: deque[asyncio.StreamWriter] = deque()
        self._tasks = [background.start_task(f"sender {node}", partial(self._follow_sender, node)) for node in others]

    async def open_port(self) -> None:
        """Listen for the other senders. This is called regularly, because the port may be in use for some time."""
        if self._server is not None or not self.contacts:
            return
        address = self.addresses.by_node[self.addresses.node]
        try:
            self._server = await asyncio.start_server(self._accept, address, self.addresses.port)
            self.listen_error = ""
        except OSError as e:
            self.listen_error = f"{address}:{self.addresses.port}: {os.strerror(e.errno or 0)}"

    def publish_report(self, report: SenderReport) -> None:
        self._line = codec.encode(report) + b"\n"
        for writer in list(self._readers):
            if writer.is_closing() or writer.transport.get_write_buffer_size() > codec.MAX_VALUE_BYTES:
                self._readers.remove(writer)
                writer.transport.abort()
            else:
                writer.write(self._line)

    def restart_waits(self, now: float) -> None:
        """Count the silence of the other senders from now on.

        While this daemon did not run, they were not silent, but their reports were not read.
        """
        self.contacts = {node: replace(contact, at=now) for node, contact in self.contacts.items()}

    def _accept(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = writer.get_extra_info("peername") or ("",)
        if source[0] not in self.addresses.by_node.values():
            writer.transport.abort()
            return
        if len(self._readers) >= MAX_CONNECTIONS:
            self._readers.popleft().transport.abort()
        self._readers.append(writer)
        writer.write(self._line)

    async def _follow_sender(self, node: str) -> None:
        while True:
            # ValueError: a line that is too long, or is no report.
            with contextlib.suppress(OSError, asyncio.TimeoutError, ValueError):
                await self._read_reports(node)
            await asyncio.sleep(RECONNECT_S)

    async def _read_reports(self, node: str) -> None:
        addresses = self.addresses
        source = (addresses.by_node[addresses.node], 0)
        connecting = asyncio.open_connection(
            addresses.by_node[node], addresses.port, local_addr=source, limit=codec.MAX_VALUE_BYTES
        )
        reader, writer = await run_with_timeout(connecting, CONNECT_TIMEOUT_S)
        try:
            while line := await run_with_timeout(reader.readline(), SILENT_AFTER_S):
                report = codec.decode_as(SenderReport, line)
                if (report.cluster, report.node) != (addresses.cluster, node):
                    return
                self.contacts[node] = SenderContact(time.monotonic(), report)
                self._receive(report)
        finally:
            writer.transport.abort()

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for writer in self._readers:
            writer.close()
        await background.cancel_tasks(*self._tasks)
