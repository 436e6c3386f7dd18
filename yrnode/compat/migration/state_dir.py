"""Migrate `state_dir` from format 1 to 2, before the daemon reads it.

    1. copy each file of format 1 to the directory `format-1`, where it stays
    2. replace or create the files of format 2, each as a whole
    3. remove the files that only format 1 has
    4. write the mark

Each file shows by its content whether it is converted, so the next start completes an interrupted migration.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from yrnode.compat.migration import format_mark, records
from yrnode.compat.migration.event_log import convert_event_log, encode_events
from yrnode.compat.migration.format_mark import read_file
from yrnode.model.errors import UsageError
from yrnode.model.formats import FORMAT
from yrnode.model.group import GroupRecord
from yrnode.model.json_text import parse_object
from yrnode.process import json_file, process_table
from yrnode.process.cleanup.shared_memory import remove_instance_memory
from yrnode.process.instance_record import ProcessId
from yrnode.process.launch import InstanceOwner
from yrnode.process.paths import get_owner, list_directory
from yrnode.process.shared_memory import SHARED_MEMORY_PREFIXES, find_segment
from yrnode.store.codec import dump_record, is_newer, load_record
from yrnode.util.synced_files import replace_file, sync_directory

log = logging.getLogger("yrnode.migration")

BACKUP_DIR = "format-1"
_RENAMED = {
    "wishes.json": "operator-requests.json",
    "store.json": "etcd-data.json",
    "starts.json": "start-times.json",
}
_MEMBERSHIP_FILE = "etcd-member.json"
_DAEMON_FILES = ("ownership.key", "revisions.json", "node-name")
"""Only a daemon of format 2 writes these."""

Convert = Callable[[Any], Any]


def migrate_state_dir(owner: InstanceOwner) -> None:
    """Migrate `state_dir` if it has format 1.

    The caller holds the node's lock. Raises UsageError if the format is a later one, if components of format 1 still
    run, or if a file cannot be written.
    """
    state_dir = owner.state_dir
    format_mark.reject_later_format(state_dir)
    _reject_later_records(state_dir)
    if format_mark.read_mark(state_dir) == FORMAT:
        return
    if os.path.lexists(state_dir / format_mark.MARK_FILE):
        log.warning("%s is damaged; the format is taken from the other files", state_dir / format_mark.MARK_FILE)
    if needs_migration(state_dir):
        try:
            _convert_files(owner)
        except OSError as e:
            problem = f"cannot migrate {state_dir} to format {FORMAT}: {e.filename or state_dir}: {e.strerror}"
            raise UsageError(f"{problem}; nothing is lost; correct that, and start yrnode again") from None
        log.info("%s was migrated to format %d; the previous files are in %s", state_dir, FORMAT, BACKUP_DIR)
    # Running components need their daemon also on a full disk, and the content shows the format too.
    with contextlib.suppress(OSError):
        format_mark.write_mark(state_dir)


def _reject_later_records(state_dir: Path) -> None:
    """Raise UsageError for a group record with an unknown state, which would otherwise be set aside as damaged."""
    for name in list_directory(state_dir / "groups"):
        path = state_dir / "groups" / name
        record = parse_object(read_file(path)).get("record") if path.suffix == ".json" else None
        if record and is_newer(GroupRecord, json.dumps(record).encode()):
            raise UsageError(f"{path} is from a newer yrnode; nothing was changed; install that version again")


def needs_migration(state_dir: Path) -> bool:
    """Whether it has data of format 1 that still count.

    Release 750b868 has ignored them. Where it has run, they are outdated: a pause must not come back.
    """
    # An interrupted migration has created the backup before any of the new files.
    newer = _DAEMON_FILES if os.path.lexists(state_dir / BACKUP_DIR) else (*_DAEMON_FILES, *_RENAMED.values())
    if format_mark.read_mark(state_dir) >= FORMAT or any(os.path.lexists(state_dir / name) for name in newer):
        return False
    return bool(_list_conversions(state_dir) or convert_event_log(state_dir))


def _convert_files(owner: InstanceOwner) -> None:
    state_dir = owner.state_dir
    conversions = _list_conversions(state_dir)
    event_files = convert_event_log(state_dir)
    instances = _load_instance_records(owner)
    for old in instances.values():
        _reject_running_instance(old)
    _back_up(state_dir, [*conversions, *event_files])
    _remove_instance_records(owner, instances)
    for path, convert in conversions.items():
        try:
            value = convert(json_file.read_json(path))
        except (json_file.UnreadableFile, *records.DAMAGE) as e:
            log.warning("%s is damaged, and was not migrated: %r", path, e)
        else:
            json_file.write_json(path.with_name(_get_new_name(path, state_dir)), value)
    for path, events in event_files.items():
        replace_file(path, encode_events(events), 0o640)
    for name in _RENAMED:
        # Moved, because a file that could not be read has no copy.
        with contextlib.suppress(FileNotFoundError):
            os.replace(state_dir / name, state_dir / BACKUP_DIR / name)


def _get_new_name(path: Path, state_dir: Path) -> str:
    """Return a file's new name. Only those right in `state_dir` change, because a group may be called `store`."""
    return _RENAMED.get(path.name, path.name) if path.parent == state_dir else path.name


def _list_conversions(state_dir: Path) -> dict[Path, Convert]:
    """Return the JSON files of format 1, each with the function that converts its content."""
    renamed = {"wishes.json": _convert_requests, "store.json": _convert_etcd_data, "starts.json": _convert_times}
    found: dict[Path, Convert] = {state_dir / n: f for n, f in renamed.items() if (state_dir / n).is_file()}
    if "member" in parse_object(read_file(state_dir / _MEMBERSHIP_FILE)):
        found[state_dir / _MEMBERSHIP_FILE] = _convert_membership
    for name in list_directory(state_dir / "groups"):
        path = state_dir / "groups" / name
        if path.suffix == ".json" and parse_object(read_file(path)).keys() & {"started", "stage"}:
            found[path] = _convert_group
    return found


def _back_up(state_dir: Path, paths: list[Path]) -> None:
    backup = state_dir / BACKUP_DIR
    backup.mkdir(mode=0o700, exist_ok=True)
    for path in paths:
        replace_file(backup / path.relative_to(state_dir), read_file(path))
    # A power cut must not keep a converted file, but lose the directory with its copy.
    sync_directory(state_dir)


def _load_instance_records(owner: InstanceOwner) -> dict[Path, dict[str, Any]]:
    paths = (owner.run_dir / name for name in list_directory(owner.run_dir) if ".json" in name)
    found = {path: parse_object(read_file(path)) for path in paths}
    return {path: old for path, old in found.items() if old.get("home") == str(owner.state_dir)}


def _reject_running_instance(old: dict[str, Any]) -> None:
    """Raise UsageError if it runs. It cannot be adopted, and a rank without a port would start a second time."""
    with contextlib.suppress(*records.DAMAGE):
        process = load_record(ProcessId, old.get("main") or old["launched"]).find_process()
        if process and not process.has_exited and old["boot"] == process_table.read_boot_id():
            problem = f"{old['component']} (pid {process.pid}) of an older yrnode still runs; nothing was changed"
            raise UsageError(f"{problem}; stop the node with that yrnode, or reboot the machine")


def _remove_instance_records(owner: InstanceOwner, instances: dict[Path, dict[str, Any]]) -> None:
    """Remove the instance records of format 1, whose processes have ended.

    The shared memory that they have left is removed as soon as it is not mapped.
    """
    for path, old in instances.items():
        _remove_memory(owner.run_dir, old, old.get("began"), old.get("shm"))
        path.unlink()
    left = owner.run_dir / "left-shm.json"
    remaining = parse_object(read_file(left))
    if isinstance(names := remaining.get("names"), dict):
        for name, began in names.items():
            _remove_memory(owner.run_dir, remaining, began, [name])
        left.unlink()


def _remove_memory(run_dir: Path, old: dict[str, Any], began: Any, paths: Any) -> None:
    with contextlib.suppress(*records.DAMAGE):
        if old["boot"] == process_table.read_boot_id():
            own = [p for p in paths if p.startswith(SHARED_MEMORY_PREFIXES) and get_owner(p) == os.geteuid()]
            remove_instance_memory(run_dir, filter(None, map(find_segment, own)), int(began))


def _convert_requests(old: Any) -> Any:
    requests = {}
    for target, request in old.get("intents", {}).items():
        try:
            requests[target] = dump_record(records.convert_request(request))
        except records.DAMAGE as e:
            log.warning("the request for %r is damaged, and was not migrated: %r", target, e)
    return {"stopped_components": old.get("unwanted", {}), "operator_requests": requests}


def _convert_etcd_data(old: Any) -> Any:
    return {"etcd_data_id": str(old["id"]), "restoring": bool(old.get("settling"))}


def _convert_membership(old: Any) -> Any:
    return {"cluster_id": int(old["cluster"]), "member_id": int(old["member"]), "etcd_data_id": str(old["store"])}


def _convert_group(old: Any) -> Any:
    record = records.convert_group_record(old.get("record", old))
    return {
        "record": dump_record(record),
        "started_generation": int(old.get("started", record.generation)),
        "clean_generation": int(old.get("cleaned", record.generation)),
        # The upgrade has required the end of all members, which is no fault of this node.
        "stopped_on_purpose": True,
    }


def _convert_times(old: Any) -> Any:
    """Convert the saved start times.

    The digests are left empty, because the same configuration has other ones now.
    """
    times = {}
    for part, prefix in (("components", ""), ("groups", "group ")):
        for name, entry in old.get(part, {}).items():
            with contextlib.suppress(*records.DAMAGE):
                seconds = [float(value) for value in entry["seconds"] if 0 <= value < 1e7]
                times[prefix + name] = {"config_digest": "", "seconds": seconds}
    return times
