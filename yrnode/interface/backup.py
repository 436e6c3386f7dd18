"""The answers of `yrnode backup` and `yrnode restore`."""

from typing import Annotated, Any

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class ExportedRecordsJson(TypedDict):
    records: Annotated[dict[str, Any], Doc("the named keys and the revisions as they are stored, with their secrets")]
    gaps: Annotated[list[str], Doc("why they may be outdated")]


class MergedRecordsJson(TypedDict):
    added_keys: Annotated[list[str], Doc("the valid keys that the cluster has got from the backup")]
    revoked_keys: Annotated[list[str], Doc("the keys that were valid in the cluster, and are revoked in the backup")]
    still_revoked: Annotated[list[str], Doc("the valid keys of the backup that have been revoked since")]
    revisions: Annotated[int, Doc("the number of revisions that were added to the history")]
    warnings: Annotated[list[str], Doc("what the cluster has not taken over, and which relays have not confirmed")]


class MergedBackupJson(MergedRecordsJson):
    usage: Annotated[int, Doc("the number of entries that were added to the usage, each with one hour of a relay")]


class BackupContentJson(TypedDict):
    path: Annotated[str, Doc("the path of the archive")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    created_at: Annotated[float, Doc("when the backup was made, as Unix time")]
    revision: Annotated[int, Doc("the revision that was current at that time")]
    keys: Annotated[list[str], Doc("the names of the keys that were valid at that time")]
    files: Annotated[list[str], Doc("the cluster file and the files beside it, relative to its directory")]
    lacks: Annotated[list[str], Doc("what is not in the archive, and why")]


class RestoreJson(BackupContentJson):
    created: Annotated[list[str], Doc("the files that were missing on this machine, and are restored")]
    kept: Annotated[list[str], Doc("the files on this machine that differ from the archive's, and are unchanged")]
    merged: Annotated[MergedBackupJson | None, Doc("what the running cluster has got; null if no daemon runs")]
    next: Annotated[str, Doc("the next step; empty if the restore is complete")]
