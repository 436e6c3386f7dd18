"""Which entries of a host's directories are yrnode's. Any other name belongs to the user, and is never removed."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.datasystem import RELEASE
from yrnode.config.deploy import PROGRAMS, name_release_link
from yrnode.config.etcd import CA, CERT, CERTS_DIR, KEY
from yrnode.config.layout import get_node_directories
from yrnode.config.paths import (
    FIRST_REVISION_FILE,
    GENERATED_KEY_FILE,
    INSTALL_DIR,
    PENDING_RESTORES,
    PORT_FILTER_FILE,
    PROGRAMS_DIR,
)
from yrnode.deploy.agent import undo
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.model.layout import KEEPALIVED, name_service
from yrnode.programs import saved_keys
from yrnode.relay.protocol import access_log, ledger
from yrnode.store.cache_keys import CACHE_KEYS_FILE

_STATE_FILES = (
    *("answers.json", "availability.json", "cluster-version.json", "etcd-data.json", "etcd-member.json"),
    *("events.jsonl", "format-1", "format.json", "node-name", "notifications.json", "operator-requests.json"),
    *("ownership.key", "rank-starts.json", "remedies.json", "revisions.json", "router-backends.json"),
    *("downtimes.json", "events.seq", "good-starts.json", "named-keys.json", "start-times.json", "yrnode.lock"),
    *("named-keys.copy", "relay-losses.json", "usage.sqlite", "usage.sqlite-journal"),
    CACHE_KEYS_FILE,
    FIRST_REVISION_FILE,
    GENERATED_KEY_FILE,
    PORT_FILTER_FILE,
    saved_keys.FILE,
)
_PENDING_RESTORE = re.escape(PENDING_RESTORES).replace(r"\*", r"\d+")
_DIGEST = "[0-9a-f]{12}"
_COMPILED = r"uid-\d+"


@dataclass(frozen=True)
class OwnEntries:
    """The files in `directory` that are yrnode's, as a regular expression for their names.

    With `is_own_directory`, the directory is removed too once it is empty.
    """

    directory: Path
    pattern: str
    is_own_directory: bool = False

    def matches(self, name: str) -> bool:
        """Return whether the name is yrnode's. That includes a rotated, damaged or half written copy of its file."""
        copies = rf"(\.[1-3]|\.corrupt|\.unreadable-\d+|\.yrnode-new)?|\.({self.pattern})\.new"
        return bool(re.fullmatch(f"({self.pattern}){copies}", name))


VERSIONS = OwnEntries(INSTALL_DIR / "venvs", rf"\d.*-{_DIGEST}", is_own_directory=True)
"""The environments of the yrnode versions that deployments have installed.

Those of packages have a shorter suffix.
"""
PROGRAM_LINKS = OwnEntries(
    PROGRAMS_DIR, "|".join([*PROGRAMS, name_release_link(RELEASE.pattern)]), is_own_directory=True
)
INSTALLATION = (
    PROGRAM_LINKS,
    OwnEntries(PROGRAMS_DIR.parent, f"({'|'.join(PROGRAMS)})-{_DIGEST}|replaced", is_own_directory=True),
    OwnEntries(INSTALL_DIR, r"in-container|image|next-image|start-command|\.venv\.new", is_own_directory=True),
    VERSIONS,
)


def list_run_entries(cluster: Cluster, node: str) -> list[OwnEntries]:
    """Return the patterns for the records and sockets of running components in the node's `run_dir`."""
    pattern = rf"({_match_components(cluster)})(\.json|\.sock)?|etcd\.json|yrnode\.sock|leftover-memory\.json"
    run_dir = get_node_directories(cluster, node).run_dir
    return [
        OwnEntries(run_dir / ledger.DIRECTORY, ledger.NAME_PATTERN + ledger.JOURNAL_SUFFIX, is_own_directory=True),
        OwnEntries(run_dir, rf"{pattern}|named-keys\.copy"),
    ]


def list_data_entries(cluster: Cluster, node: str) -> list[OwnEntries]:
    """Return the patterns for the node's logs and stored data."""
    own = get_node_directories(cluster, node)
    components = _match_components(cluster)
    access_files = "|".join(map(re.escape, (access_log.FILE, access_log.FIRST_LINE_FILE, access_log.MARK_FILE)))
    # Files that `etcd.tls` names are the user's, also in this directory.
    certificates = "" if cluster.etcd.tls else "|".join(map(re.escape, (CA, CERT, KEY)))
    return [
        OwnEntries(own.log_dir / access_log.DIRECTORY, access_files, is_own_directory=True),
        OwnEntries(own.log_dir, rf"({components}|etcd|yrnode|datasystem-probe)\.log|datasystem-probe"),
        OwnEntries(own.state_dir / ledger.DIRECTORY, ledger.NAME_PATTERN, is_own_directory=True),
        OwnEntries(own.state_dir / "compiled", _COMPILED, is_own_directory=True),
        OwnEntries(own.etcd_data_dir, r"member(\.aside-\d+)?|yrnode\.json"),
        OwnEntries(own.etcd_data_dir.parent, rf"{re.escape(own.etcd_data_dir.name)}\.drill-\d+"),
        OwnEntries(own.get_working_dir("etcd"), r"yrnode\.json", is_own_directory=True),
        OwnEntries(own.state_dir, "|".join([components, _PENDING_RESTORE, *map(re.escape, _STATE_FILES)])),
        OwnEntries(own.state_dir / CERTS_DIR.name, certificates, is_own_directory=True),
        OwnEntries(own.state_dir / "groups", r".+\.json", is_own_directory=True),
        OwnEntries(own.state_dir / "revisions", r"\d+(-[0-9a-f]+){1,2}\.json", is_own_directory=True),
    ]


def list_shared_entries(clusters: Iterable[Cluster]) -> list[OwnEntries]:
    """Return the patterns for the compiled files in `restarts.compile_dir`, which other hosts may use too."""
    named = (cluster.restarts.compile_dir for cluster in clusters)
    return [OwnEntries(directory, _COMPILED) for directory in named if directory]


def _match_components(cluster: Cluster) -> str:
    """Return a regular expression for the components' names as they appear in file names.

    It leaves out etcd, whose directory may have the user's backups.
    """
    services = [KEEPALIVED, *(name_service(key, service.part_of) for key, service in cluster.services.items())]
    names = (re.escape(name.replace("/", "-")) for name in services)
    ranks = (rf"rank-{re.escape(group)}-\d+(\.\d\d?)?(\.standby)?" for group in cluster.groups)
    return "|".join(["worker", "coordinator", "router", "relay", *ranks, *names])


def find_own_paths(connection: AgentConnection, wanted: Iterable[OwnEntries]) -> list[Path]:
    """Return the paths on the host that match `wanted`, in the order of `wanted`."""
    distinct = list(dict.fromkeys(wanted))
    names = connection.call(undo.list_directories, *{entries.directory for entries in distinct})
    found = (e.directory / name for e in distinct for name in names.get(str(e.directory), ()) if e.matches(name))
    return list(dict.fromkeys(found))
