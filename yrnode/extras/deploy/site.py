"""The hosts of a cluster file, connected and ready to be checked. Nothing here changes them."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.load import ClusterFile
from yrnode.config.local_node import find_interface
from yrnode.config.paths import DEFAULT_FILE
from yrnode.extras.deploy.files import SECRET, Certificates, File, list_named_files, read_named_files
from yrnode.extras.deploy.findings import compare_inspections, merge_findings
from yrnode.extras.deploy.fleet import HostsFailed, connect_all, run_on_all
from yrnode.extras.deploy.machine import StagedMachine, Supplies
from yrnode.extras.deploy.node import DeployedNode
from yrnode.extras.deploy.on_host.inspection import parse_for_host
from yrnode.model.text import shorten_names
from yrnode.programs.base.preflight.finding import Finding, apply_warn_only

CLUSTER_FILE = Path(DEFAULT_FILE)


@dataclass(frozen=True)
class Site:
    """`cluster`: with the paths that it has on the hosts. `report`: shows a line of progress."""

    file: ClusterFile
    cluster: Cluster
    nodes: list[DeployedNode]
    certificates: Certificates
    report: Callable[[str], None]

    @property
    def is_stopped(self) -> bool:
        return not any(node.is_running for node in self.nodes)

    def check_hosts(
        self, nodes: Sequence[DeployedNode], *, is_quick: bool = False, is_trial: bool = False
    ) -> list[Finding]:
        def check(node: DeployedNode) -> None:
            node.inspect(self.file.text, is_quick=is_quick, is_trial=is_trial)
            self.report(f"{node.name}: checked")

        run_on_all(nodes, check)
        return merge_findings([(node.machine, node.inspection.findings) for node in nodes], is_trial=is_trial)

    def compare_hosts(self) -> list[Finding]:
        found = compare_inspections({node.name: node.inspection for node in self.nodes})
        return apply_warn_only(found, self.cluster)


@contextlib.contextmanager
def open_site(file: ClusterFile, supplies: Supplies, report: Callable[[str], None]) -> Iterator[Site]:
    """Raises HostsFailed."""
    cluster = parse_for_host(file.text, str(file.path))
    # A machine behind a jump host may have the same private address as this one, so `ssh` counts first.
    targets = {name: n.ssh or ("" if find_interface(n.address) else n.address) for name, n in cluster.nodes.items()}
    machines = [StagedMachine(name, target, supplies) for name, target in targets.items()]
    nodes = [DeployedNode(machine, cluster) for machine in machines]
    with tempfile.TemporaryDirectory() as scratch, connect_all(machines):
        site = Site(
            file, cluster, nodes, Certificates(cluster, file.path.absolute().parent / "ca", Path(scratch)), report
        )
        _choose_files(site)
        report(f"checking {shorten_names(list(targets))}")
        run_on_all(nodes, DeployedNode.prepare)
        yield site


def _choose_files(site: Site) -> None:
    named = dict(list_named_files(site.cluster))
    wanted = {**read_named_files(site.file, site.cluster), CLUSTER_FILE: File(site.file.text.encode(), SECRET)}
    present = run_on_all(site.nodes, lambda node: node.read_files(CLUSTER_FILE, *named, *site.certificates.paths))
    secrets = [path for path, mode in named.items() if mode == SECRET and path not in wanted]
    if missing := [(name, path) for name in site.cluster.senders for path in secrets if path not in present[name]]:
        raise HostsFailed((name, f"{path} is neither there nor on this machine; create it") for name, path in missing)
    certificates = site.certificates.issue(present)
    for node in site.nodes:
        changed = {path: new for path, new in wanted.items() if present[node.name].get(path) != new.content}
        node.present_files = set(present[node.name])
        node.new_files = certificates.get(node.name, {}) | changed
