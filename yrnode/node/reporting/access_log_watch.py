"""Follow the access log of this node's relay.

The status and the page take the clients' figures from it. So they agree with `yrnode requests`, also after a restart.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.explain.status.logged_traffic import HISTORY_S, LoggedTraffic
from yrnode.model.message import Message
from yrnode.model.relay_losses import RequestGap
from yrnode.model.traffic import MAX_GAP_S, SHOWN_GAPS, WINDOW_S, ClientTraffic, FailedRequest, NodeTraffic
from yrnode.node.state import NodeState
from yrnode.process import access_log_reader as reader
from yrnode.relay.protocol.request_record import RequestRecord

PERIOD_S = 2.0
NOT_READ = Message("its access log has not been read yet", "尚未读取其访问日志")
OFF = Message("router.access_log_size is 0", "router.access_log_size 为 0")
INCOMPLETE = Message("its access log lacks requests of the last minute", "其访问日志缺少最近 1 分钟的请求")


@dataclass(frozen=True)
class LogSample:
    """What the log has shown at a time on the wall clock. `gap_until`: the end of the latest time that it lacks."""

    at: float
    clients: ClientTraffic
    failed_count: int
    failed_requests: tuple[FailedRequest, ...]
    gap_until: float


class AccessLogFollower:
    """Reads the last hour of the log at first, and then its new lines. It blocks, and may raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._position = reader.LogPosition()
        self._traffic = LoggedTraffic()
        self._read_at: float | None = None
        self._gap_until = 0.0

    def read(self, now: float, *, is_dropping: bool = False, gaps: Iterable[RequestGap] = ()) -> LogSample:
        """Read the new lines. `is_dropping`: since the last call, the relay has failed to write some.

        `gaps`: those of the ledgers. After a crash, the log has all records.
        """
        with reader.open_log(self._directory) as files:
            if self._read_at is None and (beginning := reader.find_beginning(self._directory, files)):
                self._add_gap(0.0, beginning, now)
            self._traffic.add_records(self._read_records(files, now), now)
        if is_dropping:
            self._add_gap(self._read_at or now, now, now)
        for gap in gaps:
            if gap.cause != "crash":
                self._add_gap(gap.since, gap.until, now)
        self._read_at = now
        traffic = self._traffic
        return LogSample(
            now, traffic.sum_traffic(now), traffic.count_failures(), traffic.list_failures(), self._gap_until
        )

    def _read_records(self, files: reader.LogFiles, now: float) -> Iterator[RequestRecord]:
        for line in self._position.read_new_lines(files, now - HISTORY_S):
            if missed := reader.read_missed(line):
                self._add_gap(missed.since, missed.until, now)
            if record := reader.parse_line(reader.RECORD, line):
                yield record

    def _add_gap(self, since: float, until: float, now: float) -> None:
        self._traffic.add_gap(since, until, now)
        self._gap_until = max(self._gap_until, min(until, now))


@dataclass
class AccessLogWatch:
    state: NodeState
    get_cluster: Callable[[], Cluster]
    directory: Path
    _follower: AccessLogFollower = field(init=False)
    _sample: LogSample | None = None
    _error: str = ""
    _dropped_lines: int | None = None

    def __post_init__(self) -> None:
        self._follower = AccessLogFollower(self.directory)

    def has_relay(self) -> bool:
        router = self.get_cluster().router
        return router is not None and router.relay is not None and self.state.node_name in router.all_nodes

    async def observe(self) -> None:
        if not self.has_relay():
            return
        earlier, self._dropped_lines = self._dropped_lines, self.state.dropped_access_lines.get("disk")
        is_dropping = earlier is not None and (self._dropped_lines or 0) > earlier
        gaps = self.state.relay_losses.gaps.values()
        try:
            self._sample = await asyncio.to_thread(
                self._follower.read, time.time(), is_dropping=is_dropping, gaps=gaps
            )
        except OSError as e:
            self._error = Message("its access log cannot be read: {}", "无法读取其访问日志：{}", e.strerror or e)
        else:
            self._error = ""

    def extend_report(self, report: NodeTraffic, now: float) -> NodeTraffic:
        """Add the figures of the log, or why there are none. `now` is on the wall clock."""
        gaps = self.state.relay_losses.list_recent_gaps(self.state.pending_gaps, now)
        report = replace(report, gaps=tuple(gaps[:SHOWN_GAPS]))
        if not self.has_relay():
            return report
        problem = self._find_problem(now)
        if (sample := self._sample) is None or now - sample.at > MAX_GAP_S:
            return replace(report, log_problem=problem)
        return replace(
            report,
            clients=None if problem else sample.clients,
            failed_count=sample.failed_count,
            failed_requests=tuple(map(self._redact_request, sample.failed_requests)),
            log_problem=problem,
        )

    def _find_problem(self, now: float) -> str:
        router = self.get_cluster().router
        if router and not router.access_log_size:
            return OFF
        if self._error:
            return self._error
        if self._sample is None or now - self._sample.at > MAX_GAP_S:
            return NOT_READ
        return INCOMPLETE if self.state.pending_gaps or now - self._sample.gap_until < WINDOW_S else ""

    def _redact_request(self, request: FailedRequest) -> FailedRequest:
        """Remove a secret that a client has put in the wrong place."""
        redact = self.state.redact
        return replace(request, id=redact(request.id), api=redact(request.api), model=redact(request.model))
