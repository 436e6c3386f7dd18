"""The usage that a node has stored, in SQLite. Every call blocks, and may raise a DatabaseError of this module.

The SQL is that of SQLite 3.7, which old hosts have. The default journal works on every file system.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import sqlite3
import time
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from yrnode.features.requests.usage_entries import UsageEntry, has_checksum, is_intact
from yrnode.model.formats import FORMAT
from yrnode.util.synced_files import create_directory, sync_directory

FILE = "usage.sqlite"
LOCK_TIMEOUT_S = 30.0
_ENTRY_BYTES = 200
"""About the size of an entry without its rows."""
_ASIDE = ".unreadable-"
_SCHEMA = f"""
CREATE TABLE identity (id TEXT NOT NULL);
CREATE TABLE entries (
    id TEXT PRIMARY KEY, node TEXT NOT NULL, since REAL NOT NULL, until REAL NOT NULL, version INTEGER NOT NULL,
    gap TEXT NOT NULL, requests INTEGER NOT NULL, position INTEGER NOT NULL UNIQUE, rows BLOB NOT NULL
);
CREATE INDEX entries_by_time ON entries (until, since);
CREATE TABLE senders (
    node TEXT PRIMARY KEY, database TEXT NOT NULL, position INTEGER NOT NULL, sent_at REAL NOT NULL,
    is_recording INTEGER NOT NULL
);
CREATE TABLE logs (file TEXT PRIMARY KEY, size INTEGER NOT NULL, read_at REAL NOT NULL);
PRAGMA user_version = {FORMAT};
"""
_COLUMNS = "id, node, since, until, version, rows, gap, requests"
"""The fields of an `UsageEntry`, in their order."""
_INSERT = f"INSERT OR REPLACE INTO entries ({_COLUMNS}, position) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608


class DatabaseError(Exception):
    """The database cannot be used now, for example because its disk is full. The text names the file."""


class DamagedDatabase(DatabaseError):
    """The file's content is invalid."""


class Sender(NamedTuple):
    """A node whose entries this database has, up to `position` in the database with the ID `database`."""

    node: str
    database: str
    position: int
    sent_at: float
    is_recording: bool
    """Whether its relay ran at that time."""


class TakenFile(NamedTuple):
    """A file of the access log, whose first `size` bytes are in the entries."""

    file: str
    size: int
    read_at: float


class UsageDatabase:
    """An open database. Each change of an entry gives it a higher position, so that changes can be read in order."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    @contextlib.contextmanager
    def transaction(self, *, only_reads: bool = False) -> Iterator[None]:
        """Make all changes of the block, or none. No other process changes anything meanwhile."""
        self._connection.execute("BEGIN" if only_reads else "BEGIN IMMEDIATE")
        yield
        # After an error, closing the connection rolls back.
        self._connection.execute("COMMIT")

    def read_id(self) -> str:
        found = self._connection.execute("SELECT id FROM identity").fetchone()
        if found is None:
            raise sqlite3.DatabaseError("it has no ID")
        return str(found[0])

    def merge(self, entries: Iterable[UsageEntry]) -> int:
        """Store the entries that are new or have grown, and return their number. Call it in a transaction."""
        execute = self._connection.execute
        # With the time as a floor, no position is used again after the file was restored from an earlier snapshot.
        first = position = max(self.read_position(), time.time_ns() // 1000)
        for entry in entries:
            known = execute("SELECT version FROM entries WHERE id = ?", [entry.id]).fetchone()
            if known is None or known[0] < entry.version:
                position += 1
                execute(_INSERT, (*msgspec.structs.astuple(entry), position))
        return position - first

    def read_position(self) -> int:
        """Return the position of the latest change."""
        return int(self._connection.execute("SELECT max(position) FROM entries").fetchone()[0] or 0)

    def list_entries(self, since: float = 0.0, until: float = math.inf, after: int = 0) -> list[UsageEntry]:
        """List the entries that touch a period, and have changed after a position."""
        condition = "INDEXED BY entries_by_time WHERE until >= ? AND since <= ? AND position > ?"
        return [entry for _, entry in self._select(condition, since, until, after)]

    def find_entry(self, name: str) -> UsageEntry | None:
        return next((entry for _, entry in list(self._select("WHERE id = ?", name))), None)

    def list_changes(self, after: int, max_bytes: int) -> tuple[list[UsageEntry], int]:
        """Return the first entries that have changed after a position, and the position of the last one."""
        entries = []
        size = 0
        position = after
        with contextlib.closing(self._select("WHERE position > ? ORDER BY position", after)) as changes:
            while size < max_bytes and (change := next(changes, None)):
                position, entry = change
                entries.append(entry)
                size += len(entry.rows) + _ENTRY_BYTES
        return entries, position

    def _select(self, condition: str, *values: object) -> Generator[tuple[int, UsageEntry], None, None]:
        query = f"SELECT position, {_COLUMNS} FROM entries {condition}"  # noqa: S608  no value is in the text
        with contextlib.closing(self._connection.execute(query, values)) as rows:
            for position, *fields in rows:
                try:
                    named = dict(zip(UsageEntry.__struct_fields__, fields, strict=True))
                    yield position, msgspec.convert(named, UsageEntry, strict=False)
                except msgspec.ValidationError as e:
                    raise sqlite3.DatabaseError(f"an entry is invalid: {e}") from None

    def list_senders(self) -> dict[str, Sender]:
        rows = self._connection.execute("SELECT node, database, position, sent_at, is_recording FROM senders")
        # SQLite has no booleans, and other nodes accept no number for one.
        return {row[0]: Sender(*row)._replace(is_recording=bool(row[-1])) for row in rows}

    def save_sender(self, sender: Sender) -> None:
        self._connection.execute("INSERT OR REPLACE INTO senders VALUES (?, ?, ?, ?, ?)", sender)

    def list_taken_files(self) -> dict[str, TakenFile]:
        return {row[0]: TakenFile(*row) for row in self._connection.execute("SELECT file, size, read_at FROM logs")}

    def replace_taken_files(self, files: Iterable[TakenFile]) -> None:
        self._connection.execute("DELETE FROM logs")
        self._connection.executemany("INSERT INTO logs VALUES (?, ?, ?)", files)

    def check(self) -> None:
        """Read the whole file, and raise an error for any damage."""
        self.read_id()
        [result] = self._connection.execute("PRAGMA integrity_check(1)").fetchone()
        if result != "ok":
            raise sqlite3.DatabaseError(result.splitlines()[-1])
        position = 0
        # A writer waits for each single read.
        while (changes := self.list_changes(position, 1024**2))[0]:
            entries, position = changes
            if not all(map(has_checksum, entries)):
                raise sqlite3.DatabaseError("the sums of an hour are damaged")

    def salvage(self) -> list[UsageEntry]:
        """Return the intact entries before the first damaged page of the file, and behind the last one."""
        entries: list[UsageEntry] = []
        for order in ("ASC", "DESC"):
            with contextlib.suppress(sqlite3.DatabaseError):
                entries.extend(entry for _, entry in self._select(f"ORDER BY rowid {order}"))
        return list(filter(is_intact, entries))


def has_database(state_dir: Path) -> bool:
    with _explain_errors(state_dir / FILE):
        try:
            (state_dir / FILE).lstat()
        except FileNotFoundError:
            return False
    return True


@contextlib.contextmanager
def open_database(state_dir: Path, *, create: bool = False) -> Iterator[UsageDatabase]:
    """Open the node's database. One of a later format is refused, and stays unchanged."""
    path = state_dir / FILE
    with _explain_errors(path):
        if create and not has_database(state_dir):
            _create_file(path)
        with contextlib.closing(_connect(path)) as connection:
            [number] = connection.execute("PRAGMA user_version").fetchone()
            if number > FORMAT:
                advice = "install the newer yrnode that wrote it"
                raise DatabaseError(f"{path} has format {number}, and this yrnode reads up to {FORMAT}; {advice}")
            if number <= 0:
                raise sqlite3.DatabaseError("it is empty")
            yield UsageDatabase(connection)


def replace_damaged(state_dir: Path) -> Path:
    """Set the database aside, and begin a new one with its readable entries. Return the path of the damaged file."""
    path = state_dir / FILE
    aside = path.with_name(f"{FILE}{_ASIDE}{time.time_ns() // 1000}")
    entries = []
    with contextlib.suppress(sqlite3.Error), contextlib.closing(_connect(path)) as connection:
        entries = UsageDatabase(connection).salvage()
    with _explain_errors(path):
        _create_file(path, entries, aside)
    return aside


def list_damaged_files(state_dir: Path) -> dict[Path, float]:
    """List the databases that were set aside, with the time of that."""
    found = {path: path.name.rpartition(_ASIDE)[2] for path in state_dir.glob(f"{FILE}{_ASIDE}*")}
    return {path: int(number) / 1e6 for path, number in found.items() if number.isdecimal()}


def _connect(path: Path) -> sqlite3.Connection:
    if not os.access(path, os.R_OK):
        # SQLite would not name the reason.
        path.open("rb").close()
    # A reader needs to write too, to roll back the transaction of a killed daemon.
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", LOCK_TIMEOUT_S, isolation_level=None, uri=True)


def _create_file(path: Path, entries: Iterable[UsageEntry] = (), aside: Path | None = None) -> None:
    """Create the database under another name first, so that an empty or partial file always means damage."""
    create_directory(path.parent)
    new_file = path.with_name(f".{path.name}.new")
    new_file.unlink(missing_ok=True)
    try:
        new_file.touch(0o600, exist_ok=False)
        if os.geteuid() == 0:
            # The daemon may have another user than a command.
            directory = path.parent.stat()
            os.chown(new_file, directory.st_uid, directory.st_gid, follow_symlinks=False)
        with contextlib.closing(_connect(new_file)) as connection:
            connection.executescript(f"PRAGMA journal_mode = MEMORY; BEGIN; {_SCHEMA} COMMIT;")
            database = UsageDatabase(connection)
            with database.transaction():
                connection.execute("INSERT INTO identity VALUES (?)", [secrets.token_hex(8)])
                database.merge(entries)
        if aside:
            path.rename(aside)
        # The journal of an earlier file would be applied to this one.
        path.with_name(f"{path.name}-journal").unlink(missing_ok=True)
        new_file.rename(path)
    finally:
        new_file.unlink(missing_ok=True)
    sync_directory(path.parent)


@contextlib.contextmanager
def _explain_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        advice = "; use sudo" if isinstance(e, PermissionError) else ""
        raise DatabaseError(f"{e.filename or path}: {e.strerror or e}{advice}") from None
    except sqlite3.DatabaseError as e:
        # Python has the error codes only since 3.11. A full disk or a lock is an OperationalError.
        is_damaged = type(e) is sqlite3.DatabaseError or str(e).startswith(("no such", "unsupported", "Could not"))
        if is_damaged:
            raise DamagedDatabase(f"{path} is damaged: {e}") from None
        raise DatabaseError(f"{path}: {e}") from None
