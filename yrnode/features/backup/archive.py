"""The archive of a backup: a tar.gz with a manifest, the files beside the cluster file, and the usage.

It is read into memory and checked as a whole. No member is ever extracted.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import stat
import tarfile
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.collect.archive import create_archive
from yrnode.deploy.remote.file_arguments import MAX_BACKUP_BYTES
from yrnode.model.errors import UsageError
from yrnode.model.formats import FORMAT, FORMAT_KEY
from yrnode.model.json_text import parse_object
from yrnode.model.limits import Name, Text, WallTime
from yrnode.model.named_key import NamedKeys
from yrnode.model.redaction import shorten_text
from yrnode.node.operator.cluster_records import ClusterRecords, parse_records
from yrnode.process.json_file import encode_json
from yrnode.store import codec

MANIFEST = "backup.json"
RECORDS = "records.json"
USAGE = "usage.jsonl"
FILES = "files/"
MAX_MEMBERS = 10_000
_BLOCK_BYTES = 1024**2


@dataclass(frozen=True)
class BackupManifest:
    """When and where a backup was made, and what it lacks.

    `file_name`: that of the cluster file. `gaps`: what the cluster could not deliver at that time.
    `outside`: what is stored where a backup does not look.
    """

    created_at: WallTime
    created_by: Text
    version: Name
    file_name: Name
    gaps: tuple[Text, ...] = ()
    outside: tuple[Text, ...] = ()


@dataclass(frozen=True)
class Backup:
    """The content of an archive. `files`: by their paths from the directory of the cluster file."""

    manifest: BackupManifest
    records: ClusterRecords = field(repr=False)
    files: Mapping[str, bytes] = field(repr=False)
    usage: bytes = field(repr=False)

    @property
    def keys(self) -> NamedKeys:
        return NamedKeys(self.records.named_keys)


class _DamagedArchive(Exception):
    """The text is the reason."""


def write_backup(path: Path, backup: Backup, lacks: Sequence[str] = ()) -> None:
    """Create the archive, which only its owner can read. Raises UsageError if the path exists.

    `lacks`: for a person who reads the manifest.
    """
    members = {RECORDS: encode_json(codec.dump_record(backup.records)), USAGE: backup.usage}
    members |= {FILES + name: content for name, content in sorted(backup.files.items())}
    # The rest is for the manifest, and for the headers of the members.
    if sum(map(len, members.values())) > 0.95 * MAX_BACKUP_BYTES:
        raise UsageError(f"backup: it would exceed the limit of {MAX_BACKUP_BYTES // 1024**2} MB")
    digests = {name: _hash_member(content) for name, content in members.items()}
    manifest = {FORMAT_KEY: FORMAT, **codec.dump_record(backup.manifest), "lacks": list(lacks), "sha256": digests}
    with create_archive(path) as add_file:
        for name, content in {MANIFEST: encode_json(manifest), **members}.items():
            add_file(name, content)


def read_backup(path: Path) -> Backup:
    """Read and check an archive. Raises UsageError."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise UsageError(f"{path}: not a regular file; specify an archive of yrnode backup")
        return _parse_members(path, _read_members(path))
    except (_DamagedArchive, gzip.BadGzipFile, zlib.error, tarfile.TarError, codec.InvalidValueError) as e:
        problem = str(e)
    except EOFError:
        problem = "it is cut off"
    except (ValueError, IndexError, OverflowError, RecursionError):
        # tarfile raises these for some headers.
        problem = "a header is invalid"
    except OSError as e:
        raise UsageError(f"{path}: {e.strerror}") from None
    problem = shorten_text(problem, 200)
    raise UsageError(f"{path} is damaged, or not an archive of yrnode backup ({problem!a}); use another copy")


def is_plain_path(name: str) -> bool:
    """Whether the path stays within its directory, and has no hidden or unprintable part."""
    return name.isprintable() and all(0 < len(part.encode()) <= 200 and part[0] != "." for part in name.split("/"))


def _read_members(path: Path) -> dict[str, bytes]:
    """Return the regular files by their names without the archive's folder."""
    content = io.BytesIO()
    # tarfile would stop before the checksum at the end, and has no limit for its headers.
    with gzip.open(path) as stream:
        while block := stream.read(_BLOCK_BYTES):
            content.write(block)
            if content.tell() > MAX_BACKUP_BYTES:
                raise _DamagedArchive(f"it has more than {MAX_BACKUP_BYTES // 1024**2} MB")
    content.seek(0)
    members = {}
    with tarfile.open(fileobj=content, mode="r:") as archive:
        for count, member in enumerate(archive):
            if count >= MAX_MEMBERS:
                raise _DamagedArchive(f"it has more than {MAX_MEMBERS} members")
            if member.size > MAX_BACKUP_BYTES:
                raise _DamagedArchive("a member is larger than the archive")
            if member.isfile() and not member.issparse() and (file := archive.extractfile(member)):
                members[member.name.partition("/")[2]] = file.read()
    return members


def _parse_members(path: Path, members: Mapping[str, bytes]) -> Backup:
    data = parse_object(members.get(MANIFEST, b""))
    number, digests = data.get(FORMAT_KEY), data.get("sha256")
    if type(number) is int and number > FORMAT:
        problem = f"{path} has format {number!s:.20}, and this yrnode reads formats up to {FORMAT}"
        raise UsageError(f"{problem}; install the newer yrnode that wrote it")
    if number != FORMAT or not isinstance(digests, dict):
        raise _DamagedArchive(f"it has no valid {MANIFEST}")
    for name in (RECORDS, USAGE, *digests):
        if name not in members or _hash_member(members[name]) != digests.get(name):
            raise _DamagedArchive(f"{name} is missing or changed")
    manifest = codec.load_record(BackupManifest, data)
    files = {name.removeprefix(FILES): members[name] for name in digests if name.startswith(FILES)}
    if "/" in manifest.file_name or not all(map(is_plain_path, (manifest.file_name, *files))):
        raise _DamagedArchive("a file has an invalid name")
    return Backup(manifest, parse_records(parse_object(members[RECORDS])), files, members[USAGE])


def _hash_member(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
