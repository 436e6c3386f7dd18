"""Connect to all hosts of a cluster file, and prepare them for the checks. Nothing is installed here."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI, name_release_link
from yrnode.config.layout import get_node_directories
from yrnode.config.load import ClusterFile
from yrnode.config.local_node import find_interface
from yrnode.config.paths import DEFAULT_FILE, PROGRAMS_DIR
from yrnode.config.port_filter import leave_unfiltered
from yrnode.deploy.hosts.datasystem import list_versions, observe_host, stage_datasystems
from yrnode.deploy.hosts.datasystem_choice import DatasystemHost, choose_defaults
from yrnode.deploy.hosts.files import SECRET, Certificates, File, list_named_files, read_named_files
from yrnode.deploy.hosts.fleet import HostsFailed, connect_all, run_on_all
from yrnode.deploy.hosts.health import find_dispensable_nodes, is_absent
from yrnode.deploy.hosts.machine import StagedMachine, Supplies
from yrnode.deploy.hosts.node import COMMAND, DeployedNode
from yrnode.deploy.hosts.supported_versions import describe_unsupported
from yrnode.deploy.on_host.inspection import UsedRevision, parse_for_host, secure_for_host
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.revision import Revision, get_number
from yrnode.model.text import shorten_names
from yrnode.node.revisions.files import STATE_FILE, TEXTS_DIR
from yrnode.store import codec

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson

CLUSTER_FILE = Path(DEFAULT_FILE)
STATUS_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class ConnectedHosts:
    """The connected hosts of one cluster file.

    `cluster` has the paths as they are on the hosts, and `report` prints a line of progress. With `needs_all`, even a
    fenced or replaced node must work. `left_out` has the reason for each node that was dropped from `nodes`.
    """

    file: ClusterFile
    cluster: Cluster
    nodes: list[DeployedNode]
    certificates: Certificates
    report: Callable[[str], None]
    needs_all: bool = True
    left_out: dict[str, str] = field(default_factory=dict)

    def select(self, names: Collection[str]) -> list[DeployedNode]:
        return [node for node in self.nodes if node.name in names]

    def leave_out(self, problems: Mapping[str, str]) -> dict[str, str]:
        """Drop those of the failed nodes that the cluster can do without, such as fenced ones.

        Return the problems of the others, by node.
        """
        status = self._read_status(problems) if problems and not self.needs_all else None
        if status is None:
            return dict(problems)
        dispensable = find_dispensable_nodes(status)
        remaining = {}
        for name, problem in problems.items():
            if name in dispensable:
                self.left_out[name] = f"it is {dispensable[name]}: {problem}"
            elif is_absent(name, status):
                remaining[name] = f"{problem}; if it stays powered off, run: yrnode fence {name} --confirm-off"
            else:
                remaining[name] = problem
        self.nodes[:] = [node for node in self.nodes if node.name not in self.left_out]
        return remaining

    def _read_status(self, failed: Collection[str]) -> StatusJson | None:
        """Return the cluster's status from the first node that has not failed and reaches etcd.

        It uses the installed command, which works before the host is prepared.
        """
        for node in (node for node in self.nodes if node.name not in failed):
            with contextlib.suppress(CommandFailed, ValueError, KeyError):
                # The command exits with 1 on a node that is not ready.
                script = f"{COMMAND} status -o json || :"
                text = node.machine.host.run("sh", "-c", script, timeout_s=STATUS_TIMEOUT_S)
                status: StatusJson = json.loads(text)
                if describe_unsupported(status["version"]):
                    continue
                if status["cluster"] == self.cluster.cluster and not status["config"]["blocker"]:
                    return status
        return None

    def run_or_leave_out(self, work: Callable[[DeployedNode], object]) -> None:
        """Run `work` on all nodes. Drop a node on which it fails, or raise HostsFailed if that node is needed."""
        try:
            run_on_all(self.nodes, work)
        except HostsFailed as e:
            if problems := self.leave_out(dict(e.problems)):
                raise HostsFailed(problems.items()) from None

    def inspect_host(self, node: DeployedNode, *, is_quick: bool = False, is_trial: bool = False) -> None:
        node.inspect(self.file.text, is_quick=is_quick, is_trial=is_trial)
        self.report(f"{node.name}: checked")


@contextlib.contextmanager
def connect_hosts(
    file: ClusterFile,
    supplies: Supplies,
    report: Callable[[str], None],
    *,
    needs_all: bool = True,
    secures: bool = False,
    filters: bool = False,
) -> Iterator[ConnectedHosts]:
    """Connect to the hosts, lock them and stage yrnode there, for the duration of the block. Raises HostsFailed.

    `secures`: the cluster is to be secured, also if it has run without that. `filters`: the same for the port filter.
    """
    cluster = parse_for_host(file.text, str(file.path))
    machines = [StagedMachine(name, target, supplies) for name, target in list_ssh_targets(cluster).items()]
    nodes = [DeployedNode(machine, cluster) for machine in machines]
    with tempfile.TemporaryDirectory() as scratch, connect_all(machines, needs_all=needs_all) as failures:
        connected = [node for node in nodes if node.name not in failures]
        revisions = run_on_all(connected, partial(_read_current_revision, cluster))
        if secures or is_secured(revisions.values()):
            cluster = secure_for_host(cluster)
        has_mark = filters or is_filtered(revisions.values())
        cluster = cluster if has_mark else leave_unfiltered(cluster)
        for node in nodes:
            node.is_secured, node.is_filtered = cluster.is_secured, has_mark
        certificates = Certificates(cluster, file.path.absolute().parent / "ca", Path(scratch))
        hosts = ConnectedHosts(file, cluster, nodes, certificates, report, needs_all)
        if problems := hosts.leave_out(failures):
            raise HostsFailed(problems.items())
        for name, path in supplies.kept_programs.items():
            _require_copies(hosts, name, path)
        _choose_files(hosts)
        report(f"checking {shorten_names([node.name for node in hosts.nodes])}")
        hosts.run_or_leave_out(DeployedNode.prepare)
        _stage_datasystems(hosts, revisions)
        yield hosts


def _stage_datasystems(hosts: ConnectedHosts, revisions: Mapping[str, Revision | None]) -> None:
    """Choose the cluster's datasystem from what all hosts have, and stage it. `revisions` are the nodes' own."""
    latest = max(filter(None, revisions.values()), key=lambda revision: revision.number, default=None)
    running = None
    # The inspection reports a revision that cannot be read.
    with contextlib.suppress(UsageError):
        running = parse_for_host(latest.text, is_stored=True) if latest else None
    versions = list_versions(hosts.cluster, running)
    if not versions:
        return
    observed: dict[str, DatasystemHost] = {}

    def observe(node: DeployedNode) -> None:
        has_run_cache = bool(revisions[node.name] and running and running.datasystem.enabled)
        machine = node.successor or node.machine
        observed[node.name] = observe_host(machine, hosts.cluster, hosts.file.text, has_run_cache=has_run_cache)

    def stage(node: DeployedNode) -> None:
        stage_datasystems(node.successor or node.machine, observed[node.name], defaults[node.name], versions)

    hosts.run_or_leave_out(observe)
    defaults = choose_defaults([observed[node.name] for node in hosts.nodes], versions)
    hosts.run_or_leave_out(stage)


def list_ssh_targets(cluster: Cluster) -> dict[str, str]:
    """Return the ssh destination of each node. It is empty for this machine."""
    # A machine behind a jump host may have the same private address as this one, so `ssh` counts first.
    return {name: n.ssh or ("" if find_interface(n.address) else n.address) for name, n in cluster.nodes.items()}


def _read_current_revision(cluster: Cluster, node: DeployedNode) -> Revision | None:
    """Read the node's current revision before the host has a yrnode. A damaged one counts as absent."""
    state_dir = get_node_directories(cluster, node.name).state_dir
    with contextlib.suppress(LookupError, TypeError, ValueError, codec.InvalidValueError):
        current = json.loads(node.read_files(state_dir / STATE_FILE)[state_dir / STATE_FILE])["current"]
        path = state_dir / TEXTS_DIR / f"{current}.json"
        if get_number(current):
            return codec.load_record(Revision, json.loads(node.read_files(path)[path]))
    return None


def is_secured(revisions: Iterable[Revision | None]) -> bool:
    """Return `Revision.is_secured` of the latest revision. Without any, the cluster is a new one."""
    latest = max(filter(None, revisions), key=lambda each: (each.number, not each.is_secured), default=None)
    return latest is None or latest.is_secured


def is_filtered(revisions: Iterable[Revision | None]) -> bool:
    """Return the `Revision.is_filtered` that the latest revision passes on. Without any, the cluster is a new one."""
    latest = max(filter(None, revisions), key=lambda each: (each.number, not each.is_filtered), default=None)
    if latest is None or latest.is_filtered:
        return True
    # The inspection reports a revision that cannot be read.
    with contextlib.suppress(UsageError):
        return UsedRevision.from_revision(latest).parse().network.filter
    return False


def _require_copies(hosts: ConnectedHosts, program: str, path: Path) -> None:
    """Raise UsageError unless the hosts have their copies of a program that this machine lacks."""

    def lacks_copy(node: DeployedNode) -> bool:
        installed = node.read_files(CLUSTER_FILE).get(CLUSTER_FILE, b"").decode(errors="replace")
        try:
            source = parse_for_host(installed, is_stored=True).deploy.programs.get(program)
        except UsageError:
            return True
        # Another path may stand for another version.
        is_same = source == hosts.cluster.deploy.programs[program]
        version = hosts.cluster.datasystem.version
        links = [program, name_release_link(version)] if program == DSCLI and version else [program]
        return not (is_same and node.machine.host.list_existing(*(PROGRAMS_DIR / link for link in links)))

    problem = f"deploy.programs.{program}: {path} is not a file or directory"
    lacking = [name for name, lacks in run_on_all(hosts.nodes, lacks_copy).items() if lacks]
    if needed := hosts.leave_out(dict.fromkeys(lacking, problem)):
        raise UsageError(f"{problem}, and there is no copy of it on {shorten_names(list(needed))}")


def _choose_files(hosts: ConnectedHosts) -> None:
    named = dict(list_named_files(hosts.cluster))
    wanted = {**read_named_files(hosts.file, hosts.cluster), CLUSTER_FILE: File(hosts.file.text.encode(), SECRET)}
    present: dict[str, dict[Path, bytes]] = {}

    def read_files(node: DeployedNode) -> None:
        present[node.name] = node.read_files(CLUSTER_FILE, *named, *hosts.certificates.paths)

    hosts.run_or_leave_out(read_files)
    senders = [name for name in hosts.cluster.senders if name in present]
    secrets = [path for path, mode in named.items() if mode == SECRET and path not in wanted]
    if missing := [(name, path) for name in senders for path in secrets if path not in present[name]]:
        raise HostsFailed((name, f"{path} is neither there nor on this machine; create it") for name, path in missing)
    certificates = hosts.certificates.issue({node.name: present[node.name] for node in hosts.nodes})
    for node in hosts.nodes:
        changed = {path: new for path, new in wanted.items() if present[node.name].get(path) != new.content}
        node.present_files = set(present[node.name])
        node.new_files = certificates.get(node.name, {}) | changed
