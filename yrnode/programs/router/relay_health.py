"""Check each process of the relay by giving it the state, and reading its report.

A process that reports late is only busy while its progress counter rises.
"""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Protocol

from yrnode.model.check_params import RelayParams
from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error
from yrnode.programs.router.relay_certificate import RelayCertificate
from yrnode.relay.protocol.messages import MAX_REPORT_BYTES, RelayClusterState, RelayReport
from yrnode.util.timing import run_with_timeout

SAMPLES_PER_TIMEOUT = 10
"""How often the progress counters are read while a report is missing."""
MAX_OPEN_EXCHANGES = 16
"""An exchange continues beyond its probe, so that the late reports of a busy relay are still recorded."""
_CONNECTING = threading.Semaphore(256)
"""Limits the threads that a dead mount can block."""


class RelayOwner(Protocol):
    def build_relay_state(self) -> RelayClusterState: ...

    def record_reports(self, reports: Sequence[RelayReport]) -> None: ...

    def record_late_report(self) -> None: ...

    def record_delivery(self, delivered: RelayClusterState | None) -> None: ...


class RelayHealthCheck(Check):
    params: RelayParams

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._exchanges: deque[asyncio.Task[CheckResult]] = deque()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        owner: RelayOwner = self.context.shared[RelayOwner]
        files = self.params["tls_files"]
        certificate = self.context.get_shared(RelayCertificate, *files)
        if files:
            await certificate.refresh(*map(Path, files))
        state = owner.build_relay_state()
        state["certificate"] = certificate.pem
        reports = [asyncio.create_task(exchange_state(path, state)) for path in self.params["sockets"]]
        exchange = asyncio.create_task(self._evaluate_reports(reports, state, certificate))
        self._exchanges.append(exchange)
        if len(self._exchanges) > MAX_OPEN_EXCHANGES:
            self._exchanges.popleft().cancel()
        if busy := await self._wait_unless_busy(exchange, reports):
            owner.record_late_report()
            return ok(f"it is busy: {busy} of {len(reports)} processes report late, but transfer data")
        return exchange.result()

    async def _wait_unless_busy(
        self, exchange: asyncio.Task[CheckResult], reports: Sequence[asyncio.Task[RelayReport]]
    ) -> int:
        """Return 0 at the end of the exchange, or the number of late processes once each has made progress."""
        samples: list[list[int]] = []
        busy_at = time.monotonic() + self.spec.timeout_s / 2
        while True:
            await asyncio.wait([exchange], timeout=self.spec.timeout_s / SAMPLES_PER_TIMEOUT)
            if exchange.done():
                return 0
            if len(counts := await self._read_progress()) == len(reports):
                samples.append(counts)
            late = [number for number, report in enumerate(reports) if not report.done()]
            has_progress = samples and all(samples[-1][number] != samples[0][number] for number in late)
            if late and has_progress and time.monotonic() >= busy_at:
                return len(late)

    async def _read_progress(self) -> list[int]:
        """Return no counters if they cannot be read."""
        try:
            return await run_with_timeout(read_progress(self.params["progress_socket"]), self.spec.timeout_s / 2)
        except (OSError, ValueError, asyncio.TimeoutError):
            return []

    async def _evaluate_reports(
        self, awaited: Sequence[asyncio.Task[RelayReport]], state: RelayClusterState, certificate: RelayCertificate
    ) -> CheckResult:
        owner: RelayOwner = self.context.shared[RelayOwner]
        try:
            reports = await asyncio.gather(*awaited)
        except (OSError, ValueError) as e:
            return classify_request_error(e, f"a process does not report: {describe_request_error(e)}")
        finally:
            for task in awaited:
                task.cancel()
        owner.record_reports(reports)
        owner.record_delivery(state)
        if self.params["tls_files"] and not all(report.get("has_certificate") for report in reports):
            return fail(certificate.problem or "the files of router.relay.tls have not been read yet")
        if certificate.problem:
            return ok(f"it keeps its last certificate: {certificate.problem}")
        return ok("all its processes report")

    async def close(self) -> None:
        for exchange in self._exchanges:
            exchange.cancel()
        if owner := self.context.shared.get(RelayOwner):
            owner.record_reports(())
            owner.record_delivery(None)


async def _open_connection(path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        # Finding the path uses the file system, which could stop the event loop.
        await asyncio.to_thread(_connect, connection, path)
        return await asyncio.open_unix_connection(sock=connection, limit=MAX_REPORT_BYTES)
    except BaseException:
        connection.close()
        raise


def _connect(connection: socket.socket, path: str) -> None:
    if not _CONNECTING.acquire(blocking=False):
        raise TimeoutError(f"the directory of {path} does not respond")
    try:
        connection.connect(path)
    finally:
        _CONNECTING.release()


async def read_progress(path: str) -> list[int]:
    reader, writer = await _open_connection(path)
    with closing(writer):
        counts: list[int] = json.loads(await reader.readline())
        return counts


async def exchange_state(path: str, state: RelayClusterState) -> RelayReport:
    reader, writer = await _open_connection(path)
    with closing(writer):
        writer.write(json.dumps(state).encode() + b"\n")
        report: RelayReport = json.loads(await reader.readline())
        return report
