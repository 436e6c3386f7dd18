"""Check each process of the relay by giving it the state, and reading its report.

A process that reports late is only busy while its progress counter rises. The node's other instances of the relay
get the state too, but their reports do not affect the result: a successor that prepares, and those that leave.
"""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import time
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Protocol

from yrnode.model.check_params import RelayParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error
from yrnode.programs.router.relay_certificate import RelayCertificate
from yrnode.relay.protocol.instances import list_instance_sockets
from yrnode.relay.protocol.messages import (
    MAX_REPORT_BYTES,
    PROGRESS_SOCKET,
    RelayClusterState,
    RelayReport,
    suffices_to_serve,
)
from yrnode.util.scheduling import compute_delay
from yrnode.util.timing import run_with_timeout

SAMPLES_PER_TIMEOUT = 10
"""How often the progress counters are read while a report is missing."""
MAX_OPEN_EXCHANGES = 16
"""An exchange continues beyond its probe, so that the late reports of a busy relay are still recorded."""
MIN_PAUSE_S = 0.1
"""Between two states, so that a storm of changes in a large cluster leaves the daemon time for its decisions."""
_CONNECTING = threading.Semaphore(256)
"""Limits the threads that a dead mount can block."""


class RelayOwner(Protocol):
    def build_relay_state(self) -> RelayClusterState: ...

    def record_reports(self, reports: Sequence[RelayReport]) -> None: ...

    def record_other_reports(
        self, reports: Mapping[str, Sequence[RelayReport]], prepared: Collection[str]
    ) -> None: ...

    async def wait_for_change(self, timeout_s: float) -> None: ...

    def record_end(self, instance: str) -> None: ...

    def record_late_report(self) -> None: ...

    def record_delivery(self, delivered: RelayClusterState) -> None: ...


class RelayHealthCheck(Check):
    params: RelayParams

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._exchanges: deque[asyncio.Task[CheckResult]] = deque()
        self._other_exchanges: set[asyncio.Task[None]] = set()
        self._has_others = True
        self._instance = ""
        self._has_passed = False

    async def probe(self, subject: CheckSubject) -> CheckResult:
        owner: RelayOwner = self.context.shared[RelayOwner]
        self._instance = subject.instance
        self._has_passed = False
        files = self.params["tls_files"]
        certificate = self.context.get_shared(RelayCertificate, *files)
        if files:
            await certificate.refresh(*map(Path, files))
        try:
            others = await asyncio.to_thread(_list_sockets, Path(self.params["instances_dir"]))
        except OSError as e:
            return classify_request_error(
                e, Message("its sockets cannot be listed: {}", "无法列出其套接字：{}", describe_request_error(e))
            )
        sockets = others.pop(subject.instance, None)
        if sockets is None:
            return fail(Message("its processes have no sockets", "其进程没有套接字"))
        state = owner.build_relay_state()
        state["certificate"] = certificate.pem
        reports = [asyncio.create_task(exchange_state(path, state)) for path in sockets]
        if others or self._has_others:
            self._has_others = bool(others)
            self._other_exchanges.add(task := asyncio.create_task(self._exchange_with_others(others, state)))
            task.add_done_callback(self._other_exchanges.discard)
        exchange = asyncio.create_task(self._evaluate_reports(reports, state, certificate))
        self._exchanges.append(exchange)
        if len(self._exchanges) > MAX_OPEN_EXCHANGES:
            self._exchanges.popleft().cancel()
        if busy := await self._wait_unless_busy(exchange, reports, sockets[0].with_name(PROGRESS_SOCKET)):
            owner.record_late_report()
            return ok(
                Message(
                    "it is busy: {0} of {1} processes report late, but transfer data",
                    "繁忙：{1} 个进程中有 {0} 个上报延迟，但仍在传输数据",
                    busy,
                    len(reports),
                )
            )
        self._has_passed = exchange.result().status is CheckStatus.OK
        return exchange.result()

    async def wait_until_due(self, offset_s: float) -> None:
        """Wait for the next turn, or for a change, because requests may be waiting for that.

        After a failure, changes must not shorten the time until the threshold.
        """
        if not self._has_passed:
            await super().wait_until_due(offset_s)
            return
        delay_s = compute_delay(time.monotonic(), self.spec.period_s, offset_s)
        await asyncio.sleep(MIN_PAUSE_S)
        await self.context.shared[RelayOwner].wait_for_change(delay_s - MIN_PAUSE_S)

    async def _wait_unless_busy(
        self, exchange: asyncio.Task[CheckResult], reports: Sequence[asyncio.Task[RelayReport]], progress_socket: Path
    ) -> int:
        """Return 0 at the end of the exchange, or the number of late processes once each has made progress."""
        samples: list[list[int]] = []
        busy_at = time.monotonic() + self.spec.timeout_s / 2
        while True:
            await asyncio.wait([exchange], timeout=self.spec.timeout_s / SAMPLES_PER_TIMEOUT)
            if exchange.done():
                return 0
            if len(counts := await self._read_progress(progress_socket)) == len(reports):
                samples.append(counts)
            late = [number for number, report in enumerate(reports) if not report.done()]
            has_progress = samples and all(samples[-1][number] != samples[0][number] for number in late)
            if late and has_progress and time.monotonic() >= busy_at:
                return len(late)

    async def _read_progress(self, path: Path) -> list[int]:
        """Return no counters if they cannot be read."""
        try:
            return await run_with_timeout(read_progress(path), self.spec.timeout_s / 2)
        except (OSError, ValueError, asyncio.TimeoutError):
            return []

    async def _evaluate_reports(
        self, awaited: Sequence[asyncio.Task[RelayReport]], state: RelayClusterState, certificate: RelayCertificate
    ) -> CheckResult:
        owner: RelayOwner = self.context.shared[RelayOwner]
        try:
            reports = await asyncio.gather(*awaited)
        except (OSError, ValueError) as e:
            return classify_request_error(
                e, Message("a process does not report: {}", "有进程未上报：{}", describe_request_error(e))
            )
        finally:
            for task in awaited:
                task.cancel()
        owner.record_reports(reports)
        owner.record_delivery(state)
        if self.params["tls_files"] and not all(report["has_certificate"] for report in reports):
            return fail(
                certificate.problem
                or Message("the files of router.relay.tls have not been read yet", "尚未读取 router.relay.tls 的文件")
            )
        if certificate.problem:
            return ok(Message("it keeps its last certificate: {}", "继续使用原证书：{}", certificate.problem))
        return ok(Message("all its processes report", "所有进程均已上报"))

    async def _exchange_with_others(self, others: Mapping[str, Sequence[Path]], state: RelayClusterState) -> None:
        async def collect(sockets: Sequence[Path]) -> list[RelayReport]:
            exchanges = (run_with_timeout(exchange_state(path, state), self.spec.timeout_s) for path in sockets)
            results = await asyncio.gather(*exchanges, return_exceptions=True)
            # The processes of an instance that leaves end one by one.
            return [result for result in results if not isinstance(result, BaseException)]

        reports = dict(zip(others, await asyncio.gather(*map(collect, others.values())), strict=True))
        suffices = suffices_to_serve(state, has_tls=bool(self.params["tls_files"]))
        prepared = [instance for instance in others if suffices and len(reports[instance]) == len(others[instance])]
        self.context.shared[RelayOwner].record_other_reports(reports, prepared)

    async def close(self) -> None:
        for exchange in (*self._exchanges, *self._other_exchanges):
            exchange.cancel()
        if owner := self.context.shared.get(RelayOwner):
            owner.record_end(self._instance)


async def _open_connection(path: Path | str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        # Finding the path uses the file system, which could stop the event loop.
        await asyncio.to_thread(_connect, connection, path)
        return await asyncio.open_unix_connection(sock=connection, limit=MAX_REPORT_BYTES)
    except BaseException:
        connection.close()
        raise


def _connect(connection: socket.socket, path: Path | str) -> None:
    with _limit_threads(path):
        connection.connect(str(path))


def _list_sockets(directory: Path) -> dict[str, list[Path]]:
    with _limit_threads(directory):
        return list_instance_sockets(directory)


@contextmanager
def _limit_threads(path: Path | str) -> Iterator[None]:
    if not _CONNECTING.acquire(blocking=False):
        raise TimeoutError(f"the directory of {path} does not respond")
    try:
        yield
    finally:
        _CONNECTING.release()


async def read_progress(path: Path | str) -> list[int]:
    reader, writer = await _open_connection(path)
    with closing(writer):
        counts: list[int] = json.loads(await reader.readline())
        return counts


async def exchange_state(path: Path | str, state: RelayClusterState) -> RelayReport:
    reader, writer = await _open_connection(path)
    with closing(writer):
        writer.write(json.dumps(state).encode() + b"\n")
        report: RelayReport = json.loads(await reader.readline())
        return report
