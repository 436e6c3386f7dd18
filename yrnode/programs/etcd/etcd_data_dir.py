"""Find data directories with which etcd must not start. etcd starts on any data, and takes the cluster from it."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from yrnode.model.cause import Cause, Reason
from yrnode.model.etcd_member import EtcdDataState, SavedMembership
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.process import json_file
from yrnode.process.cleanup import inventory
from yrnode.process.cleanup.leftover import Leftover, LeftoverStatus
from yrnode.process.directories import list_foreign_entries
from yrnode.process.instance_output import read_end
from yrnode.process.lock import try_lock
from yrnode.process.paths import create_file, open_regular, rename_aside
from yrnode.programs.etcd.etcd_database import DATABASE
from yrnode.programs.etcd.etcd_wal import is_wal_unused
from yrnode.store import codec

MEMBERSHIP_FILE = "etcd-member.json"
OWNER_FILE = "yrnode.json"
_MAX_OWNER_BYTES = 4096
_MEMBER = "member"
ETCD_DATA = "etcd data"


def find_other_owner(data_dir: Path, cluster: str, node: str) -> str:
    """Return an empty string if the directory is new or belongs to this node, or else the problem and what to do.

    The functions below return an empty string or a problem in the same way.
    """
    try:
        if not (data_dir / _MEMBER).exists():
            return ""
    except OSError as e:
        return _describe_unreadable(data_dir, e)
    advice = "move it away, or set etcd.data_dir to another directory"
    try:
        with open_regular(data_dir / OWNER_FILE) as f:
            content = json.loads(f.read(_MAX_OWNER_BYTES))
        owner = f"{content['cluster']}/{content['node']}"
    except FileNotFoundError:
        return f"etcd data in {data_dir} was not made by yrnode; {advice}"
    except (OSError, ValueError, KeyError, TypeError) as e:
        own = json.dumps({"cluster": cluster, "node": node})
        problem = f"etcd data in {data_dir}: {OWNER_FILE} is unreadable ({e})"
        return f"{problem}; if the data is this node's, write {own} into it, else {advice}"
    if owner != f"{cluster}/{node}":
        return f"etcd data in {data_dir} belongs to {owner}, not to {cluster}/{node}; {advice}"
    return ""


def _describe_unreadable(data_dir: Path, e: OSError) -> str:
    return f"etcd data in {data_dir} cannot be read: {e.strerror}; run as its owner or change its owner"


def find_shared_use(spec: ComponentSpec) -> str:
    """Whether etcd's user would become the owner of a directory that contains other things too."""
    directory = spec.data_dir
    account = spec.account
    if account is None or directory is None or directory == spec.working_dir or not directory.is_dir():
        return ""
    others = list_foreign_entries(directory)
    if not others or directory.stat().st_uid == account.uid:
        return ""
    return (
        f"{directory} would belong to {account.name}, but holds {', '.join(others[:3])}; use a dedicated "
        "directory for etcd, or set etcd.user: root"
    )


def find_member_removal(log: Path) -> str:
    """Whether the cluster has removed this member, according to etcd's last output."""
    output = read_end(log, 16384).decode("utf-8", "replace").rpartition("--- yrnode: ")[2]
    if "the member has been permanently removed from the cluster" in output:
        return "this member was removed from its cluster: etcd will not start on this data again"
    return ""


def find_lock_holder(data_dir: Path) -> str:
    """Whether another etcd uses the data."""
    with contextlib.suppress(OSError), open_regular(data_dir / DATABASE) as f:
        if not try_lock(f.fileno(), fcntl.LOCK_EX):
            return f"etcd data in {data_dir} is locked by another etcd; stop that one first"
    return ""


def find_unwritable_files(data_dir: Path) -> str:
    """Whether etcd may not write its files. Its own message about that does not help."""
    member = data_dir / _MEMBER
    try:
        if not member.exists():
            return ""
        for path in (data_dir, member, member / "snap", member / "wal", data_dir / DATABASE):
            mode = os.R_OK | os.W_OK | (os.X_OK if path.is_dir() else 0)
            if path.exists() and not os.access(path, mode, effective_ids=True):
                if os.statvfs(path).f_flag & os.ST_RDONLY:
                    return f"etcd data in {data_dir} is on a read-only file system; check the disk, and remount it"
                return f"no permission to write etcd data in {path}; run as its owner or change its owner"
    except OSError as e:
        return _describe_unreadable(data_dir, e)
    return ""


def get_data_state(data_dir: Path) -> EtcdDataState:
    """Return whether the directory has etcd's data, and if these are complete.

    Raises OSError if it cannot be read.
    """
    if not (data_dir / _MEMBER).exists():
        return EtcdDataState.NONE
    wal = data_dir / _MEMBER / "wal"
    if is_wal_unused(wal):
        return EtcdDataState.UNUSED
    # Not glob: it treats a directory that cannot be read as an empty one.
    is_complete = wal.exists() and any(path.suffix == ".wal" for path in wal.iterdir())
    return EtcdDataState.COMPLETE if is_complete else EtcdDataState.INCOMPLETE


def load_membership(state_dir: Path) -> SavedMembership | None:
    try:
        data = json_file.read_json(state_dir / MEMBERSHIP_FILE)
        return codec.load_record(SavedMembership, data) if data else None
    except (json_file.UnreadableFile, codec.InvalidValueError):
        # Even an unreadable file shows that there was a member.
        return SavedMembership()


def set_data_aside(data_dir: Path) -> None:
    """Rename the member's files. They stay in the directory, which may be the root of a file system."""
    rename_aside(data_dir / _MEMBER, "aside")


def write_owner(data_dir: Path, cluster: str, node: str) -> None:
    """Record the owner of a directory before etcd's first start in it. Existing data keeps its owner."""
    data_dir.mkdir(parents=True, exist_ok=True)
    if not list_foreign_entries(data_dir):
        # etcd warns about any other mode at each start. Some file systems do not support the change.
        with contextlib.suppress(OSError):
            data_dir.chmod(0o700)
    if (data_dir / _MEMBER).exists():
        return
    with open(create_file(data_dir / OWNER_FILE, 0o644), "w") as f:
        f.write(json.dumps({"cluster": cluster, "node": node}) + "\n")
        f.flush()
        # Otherwise a power cut could leave etcd's data without an owner.
        os.fsync(f.fileno())


def claim_data_dir(spec: ComponentSpec, owner: str) -> Cause | None:
    """Make sure that etcd's data belongs to `owner`, which is "<cluster>/<node>", and is not in use."""
    if spec.data_dir is None:
        return None
    cluster, node = owner.split("/", 1)
    if error := find_other_owner(spec.data_dir, cluster, node) or find_shared_use(spec):
        return Cause(Reason.CONFIGURATION, Message("cannot start: {}", "无法启动：{}", error), "", spec.name)
    problem = find_unwritable_files(spec.data_dir) or find_lock_holder(spec.data_dir)
    if not problem:
        try:
            write_owner(spec.data_dir, cluster, node)
        except OSError as e:
            problem = f"cannot write {e.filename or spec.data_dir / OWNER_FILE}: {e.strerror}"
    return (
        Cause(Reason.LEFTOVERS, Message("cannot start: {}", "无法启动：{}", problem), "", spec.name)
        if problem
        else None
    )


def find_unusable_data(scope: inventory.InventoryScope) -> Iterator[Leftover]:
    cluster, _, node = scope.owner.name.partition("/")
    for spec in scope.specs:
        if spec.data_dir is None:
            continue
        problem = find_other_owner(spec.data_dir, cluster, node)
        if problem := problem or find_member_removal(spec.log_file):
            user = find_lock_holder(spec.data_dir)
            status = LeftoverStatus.IN_USE if user else LeftoverStatus.NOT_OURS
            removal = partial(_move_data, spec.data_dir)
            yield inventory.describe_files(
                ETCD_DATA, [spec.data_dir], spec.name, status, user or problem, blocks_start=True, removal=removal
            )


def _move_data(data_dir: Path) -> str:
    user = find_lock_holder(data_dir)
    if not user:
        rename_aside(data_dir, "moved")
    return user
