"""Read the usage that one node has, up to the present second: its database, its ledgers and its access log."""

from __future__ import annotations

import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import msgspec

from yrnode.cli.client import DaemonLocation
from yrnode.config.cluster import Cluster
from yrnode.config.served_models import list_request_names
from yrnode.features.requests import log_usage
from yrnode.features.requests.log_search import RequestQuery, UsageQuery
from yrnode.features.requests.log_takeover import LogTakeover
from yrnode.features.requests.usage_database import (
    DatabaseError,
    Sender,
    UsageDatabase,
    has_database,
    list_damaged_files,
    open_database,
)
from yrnode.features.requests.usage_entries import (
    HOUR_S,
    DamagedEntry,
    Labels,
    UsageCounts,
    UsageEntry,
    create_entry,
    create_gap,
    encode_rows,
    floor_hour,
    select_latest,
)
from yrnode.model.errors import CommandFailed
from yrnode.relay.protocol import access_log
from yrnode.relay.protocol.ledger import Ledger, read_ledgers
from yrnode.util.moments import DAY_S
from yrnode.util.threads import call_with_timeout

LOG_TIMEOUT_S = 20.0
"""How long each use of the access log may take. The usage must not depend on a `log_dir` that does not respond."""
_MAX_SPLIT_DAYS = 400


class HourSplit(msgspec.Struct):
    """The part of some entries that lies before a moment in their hour."""

    moment: float
    entry_ids: list[str]
    rows: bytes


class NodeUsage(msgspec.Struct):
    """The usage that a node has for a period, with its copies of other nodes' entries."""

    entries: list[UsageEntry] = []
    pending_gaps: list[UsageEntry] = []
    """Gaps that may still close, and must not be stored."""
    splits: list[HourSplit] = []
    senders: list[Sender] = []
    has_database: bool = False
    problem: str = ""
    """Why a part of it could not be read."""


def list_models(cluster: Cluster) -> list[str]:
    return [name for group in cluster.groups.values() for name in list_request_names(cluster, group)]


def convert_ledgers(ledgers: Iterable[Ledger], node: str) -> Iterator[UsageEntry]:
    """Yield the entries of the ledgers' hours and gaps.

    After a reboot, a ledger continues from its checkpoint, which may be older than its stored entries. So the lost
    requests and the gap that it then adds must not share an ID with those.
    """
    for ledger in ledgers:
        sources: dict[tuple[str, int], dict[Labels, Sequence[int]]] = defaultdict(dict)
        for row in ledger.rows:
            if any(row.counts):
                sources[ledger.name, row.hour][row.key, row.model] = row.counts
            if row.lost:
                sources[f"{ledger.name}/lost", row.hour][row.key, row.model] = UsageCounts(lost=row.lost)
        yield from (create_entry(source, node, hour, rows) for (source, hour), rows in sources.items())
        for number, gap in enumerate(ledger.gaps):
            name = f"{ledger.name}/{gap.cause}/{number}"
            yield create_gap(name, node, gap.since, gap.until, gap.cause, gap.requests)


def read_node_usage(location: DaemonLocation, cluster: Cluster, query: RequestQuery) -> NodeUsage:
    """Read the usage for the query's period. It needs no daemon. For a client, it may raise CommandFailed."""
    return _UsageReader(location, list_models(cluster), query).read()


class _UsageReader:
    def __init__(self, location: DaemonLocation, models: list[str], query: RequestQuery) -> None:
        self._location = location
        self._log = location.log_dir / access_log.DIRECTORY
        self._models = models
        self._query = query
        self._usage = query.usage or UsageQuery()
        self._result = NodeUsage()
        self._pending_gaps: list[UsageEntry] = []
        self._unstored: list[UsageEntry] = []

    def read(self) -> NodeUsage:
        result, query = self._result, self._query
        if query.client:
            gaps = [entry for entry in self._read_entries(query.since, query.until) if entry.gap]
            result.entries = gaps + self._sum_client()
        else:
            self._take_over_log()
            result.entries = self._read_entries(floor_hour(query.since), query.until, only_new=True)
            result.splits = self._split_hours()
            # The splits have the requests that have ended meanwhile.
            result.entries = select_latest([*result.entries, *self._read_ledgers()])
        result.pending_gaps += self._pending_gaps
        return result

    def _sum_client(self) -> list[UsageEntry]:
        try:
            return log_usage.sum_matches(self._log, self._location.node, self._query, self._models)
        except OSError as e:
            raise CommandFailed(f"{e.filename or self._log}: {e.strerror or e}") from None

    @contextlib.contextmanager
    def _report_errors(self) -> Iterator[None]:
        try:
            yield
        except (DatabaseError, DamagedEntry) as e:
            self._result.problem = str(e)
        except OSError as e:
            advice = "; use sudo" if isinstance(e, PermissionError) else ""
            self._result.problem = f"{e.filename}: {e.strerror or e}{advice}"

    def _open_database(self) -> contextlib.AbstractContextManager[UsageDatabase | None]:
        state_dir = self._location.state_dir
        return open_database(state_dir) if has_database(state_dir) else contextlib.nullcontext()

    def _read_ledgers(self) -> list[UsageEntry]:
        node = self._location.node
        with self._report_errors():
            ledgers = read_ledgers(self._location.run_dir, self._location.state_dir)
            self._pending_gaps = [
                create_gap(f"{ledger.name}/{gap.cause}", node, gap.since, gap.until, gap.cause, gap.requests)
                for ledger in ledgers
                for gap in ledger.pending_gaps
            ]
            return list(convert_ledgers(ledgers, node))
        return []

    def _read_entries(self, since: float, until: float, *, only_new: bool = False) -> list[UsageEntry]:
        """Return the entries that touch a period. `only_new` leaves out the stored ones that the caller has."""
        # The ledgers come first, because the daemon removes one after it has stored it.
        entries = [*self._unstored, *self._read_ledgers()]
        with self._report_errors(), self._open_database() as database:
            if database:
                is_known = only_new and database.read_id() == self._usage.database
                entries += database.list_entries(since, until, self._usage.position if is_known else 0)
                self._result.senders = list(database.list_senders().values())
                self._result.has_database = True
                self._result.pending_gaps = self._list_damage() if not self._result.senders else []
        return select_latest(entry for entry in entries if entry.until >= since and entry.since <= until)

    def _list_damage(self) -> list[UsageEntry]:
        damaged = list_damaged_files(self._location.state_dir)
        return [create_gap(path.name, self._location.node, 0.0, at, "damaged") for path, at in damaged.items()]

    def _take_over_log(self) -> None:
        node = self._location.node
        takeover = LogTakeover(node, self._models, {})
        with self._report_errors(), self._open_database() as database:
            takeover.taken = database.list_taken_files() if database else {}

        def read_log() -> bool:
            with contextlib.suppress(OSError):
                takeover.read(self._log, self._query.since, self._query.until)
                return True
            return False

        if not call_with_timeout(read_log, LOG_TIMEOUT_S):
            if not takeover.taken:
                self._unstored = [create_gap(f"{node}/unread", node, 0.0, time.time(), "unread")]
        elif not takeover.taken:
            self._unstored = takeover.list_entries(None)
        else:
            state_dir = self._location.state_dir
            with self._report_errors(), open_database(state_dir) as database, database.transaction(only_reads=True):
                self._unstored = takeover.list_entries(database)

    def _split_hours(self) -> list[HourSplit]:
        splits: list[HourSplit] = []

        def split_all() -> None:
            with contextlib.suppress(OSError, DamagedEntry):
                for moment in self._list_moments():
                    read_hour = partial(self._read_own_hour, floor_hour(moment))
                    if ids := [entry.id for entry in read_hour() if not entry.gap]:
                        rows = log_usage.split_hour(self._log, moment, read_hour)
                        splits.extend([] if rows is None else [HourSplit(moment, ids, encode_rows(rows))])

        call_with_timeout(split_all, LOG_TIMEOUT_S)
        return list(splits)

    def _read_own_hour(self, hour: int) -> list[UsageEntry]:
        entries = [*self._read_entries(hour, hour + HOUR_S), *self._pending_gaps]
        own = (entry for entry in entries if entry.node == self._location.node and entry.since < hour + HOUR_S)
        return [entry for entry in own if (entry.until >= hour if entry.gap else entry.since == hour)]

    def _list_moments(self) -> list[float]:
        """List the limits of the period and of its days that lie inside an hour, beginning with the former."""
        since, until = self._query.since, min(self._query.until, time.time())
        moments = [since, self._query.until]
        for offset in self._usage.midnights:
            days = range(math.floor((until - offset) / DAY_S), math.floor((since - offset) / DAY_S), -1)
            moments += (day * DAY_S + offset for day in days[:_MAX_SPLIT_DAYS])
        return [moment for moment in moments if math.isfinite(moment) and moment % HOUR_S]
