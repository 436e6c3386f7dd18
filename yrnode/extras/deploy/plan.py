"""What a deployment will do on checked hosts, and why it must not."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from yrnode import __version__
from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI
from yrnode.config.diff import diff_clusters, format_config_change
from yrnode.config.newer_settings import find_newer_settings
from yrnode.extras.deploy.container_notes import describe_container_change, list_container_warnings
from yrnode.extras.deploy.fleet import HostsFailed, format_by_node, run_on_all
from yrnode.extras.deploy.node import DeployedNode
from yrnode.extras.deploy.on_host.inspection import UsedRevision, differ_beyond_deploy, parse_for_host
from yrnode.extras.deploy.replacement import ContainerRollout
from yrnode.extras.deploy.site import CLUSTER_FILE, Site
from yrnode.model.errors import CommandFailed
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.model.versions import FIRST_VERSION, is_before
from yrnode.node.operator.apply import reject_fixed_changes
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT
from yrnode.programs.health_checks import list_check_versions

if TYPE_CHECKING:
    from yrnode.interface.revisions import ChangeEffectJson
    from yrnode.interface.status import StatusJson


@dataclass(frozen=True)
class Plan:
    """`steps`: by node, for people. `members`: the nodes of the running revision; the others start after `apply`.
    `replaced`: the number of that revision, if the file differs from it. `pending`: targets of an earlier `apply`."""

    steps: dict[str, list[str]]
    members: list[DeployedNode]
    replaced: int | None
    changes: list[ChangeEffectJson]
    warnings: list[str]
    pending: list[str]
    replacement: ContainerRollout

    @property
    def has_work(self) -> bool:
        return bool(self.replaced or self.pending or self.replacement.rounds) or any(self.steps.values())


def build_plan(site: Site, *, is_unattended: bool) -> Plan:
    """Raises CommandFailed or UsageError."""
    versions = run_on_all(site.nodes, DeployedNode.read_version)
    revisions = {node.name: node.inspection.revision for node in site.nodes if node.inspection.revision}
    used = max(revisions.values(), key=lambda revision: revision.number, default=None)
    if problems := list(_find_problems(site, versions, revisions)):
        raise HostsFailed(problems)
    steps = run_on_all(site.nodes, lambda node: list(_list_steps(node, versions[node.name])))
    warnings = list(_list_warnings(site, versions))
    pending = list_pending_targets(next((node.status for node in site.nodes if node.status), None))
    if used is None or used.text == site.file.text:
        return Plan(
            steps,
            site.nodes,
            None,
            [],
            warnings,
            pending,
            ContainerRollout(site, site.cluster, has_other_changes=bool(pending)),
        )
    if used.older:
        stale = f"{site.file.path} is stale: it is revision {used.older}, and the cluster has revision {used.number}"
        if is_unattended:
            raise CommandFailed(f"{stale}; get that with yrnode config show on a node, or go back without --yes")
        warnings.append(f"{stale}; this undoes the later changes")
    running = parse_for_host(used.text, f"revision {used.number}", is_stored=True)
    reject_fixed_changes(running, site.cluster, str(site.file.path), is_stopped=site.is_stopped)
    if site.left_out:
        _reject_newer_settings(site, running, used.text)
    members = [node for node in site.nodes if node.name in running.nodes]
    changes: list[ChangeEffectJson] = [
        {**format_config_change(c), "effect": ""} for c in diff_clusters(running, site.cluster)
    ]
    # Only a daemon knows the effects, and it rejects new keys until the last node is upgraded.
    ready = [node for node in members if node.status and not node.status["config"]["blocker"]]
    if ready and not any(node.needs_upgrade for node in site.nodes):
        file = ready[0].machine.put(site.file.path.name, site.file.text.encode())
        compared = json.loads(ready[0].run_yrnode("apply", file, "--dry-run", "-o", "json"))
        changes = compared["changes"]
        warnings += [line.removeprefix(WARNING_MARK) for line in compared["warnings"] + compared["replacements"]]
    has_other_changes = bool(pending) or differ_beyond_deploy(used.text, site.file.text)
    replacement = ContainerRollout(site, running, has_other_changes=has_other_changes)
    if replacement.rounds and has_other_changes:
        warnings.append(
            "the new containers start with the running revision; the other changes are rolled out after that"
        )
    return Plan(steps, members, used.number or 1, changes, warnings, pending, replacement)


def list_pending_targets(status: StatusJson | None) -> list[str]:
    """Return the targets that a rollout would change now. It leaves out those that need a fenced node."""
    targets = status["config"]["targets"] if status else ()
    return list(dict.fromkeys(t["name"] for t in targets if t["pending"] and not t.get("fenced_nodes")))


def _reject_newer_settings(site: Site, running: Cluster, running_text: str) -> None:
    """Raise CommandFailed if `apply` would wait for the upgrade of a node that is left out."""
    status = next((node.status for node in site.nodes if node.status), None)
    reached = status["versions"]["reached"] if status and "versions" in status else FIRST_VERSION
    checks = list_check_versions()
    applied = find_newer_settings(running, running_text, reached, checks)
    for setting, version in find_newer_settings(site.cluster, site.file.text, reached, checks).items():
        if setting not in applied:
            problem = f"{setting} needs yrnode {version} on all nodes, also on {shorten_names(list(site.left_out))}"
            flags = ", and pass flags such as --image" if setting.startswith("deploy") else ""
            raise CommandFailed(f"{site.file.path}: {problem}; until then, remove it from the file{flags}")


def _find_problems(
    site: Site, versions: dict[str, str], revisions: dict[str, UsedRevision]
) -> Iterator[tuple[str, str]]:
    for name, version in versions.items():
        if is_before(__version__, version):
            yield (
                name,
                f"it has yrnode {version}, and this is the older {__version__}; deploy with {version} or later",
            )
    first: dict[int, str] = {}
    for name, revision in revisions.items():
        other = first.setdefault(revision.number, name)
        if revision.number and revisions[other].text != revision.text:
            yield name, f"its revision {revision.number} is not that of {other}, so they belong to two clusters"


def _list_steps(node: DeployedNode, version: str) -> Iterator[str]:
    machine = node.successor or node.machine
    if programs := machine.list_new_programs():
        yield f"copy {', '.join('the datasystem' if name == DSCLI else name for name in programs)}"
    if DSCLI in machine.own_programs:
        yield f"use the datasystem of {machine.own_programs[DSCLI]} instead of the copy"
    if node.new_files:
        yield f"write {', '.join(path.name for path in node.new_files)}"
    if node.needs_upgrade:
        yield f"upgrade yrnode {version} to {'another build' if version == __version__ else __version__}"
    if node.successor or node.is_interrupted:
        yield describe_container_change(node.container)
    elif not node.is_running:
        way = "with systemd" if node.has_systemd else "in the background"
        yield f"install yrnode {__version__}"
        yield f"start it in {machine.container.spec.image}" if machine.container else f"start it {way}"


def _list_warnings(site: Site, versions: dict[str, str]) -> Iterator[str]:
    yield from (f"{name} is left out, because {reason}" for name, reason in site.left_out.items())
    if site.certificates.creates_authority:
        yield f"this creates a CA in {site.certificates.ca_dir}; keep a backup, because later deployments need it"
    if bare := [n.name for n in site.nodes if not (n.is_running or n.has_systemd or n.machine.container)]:
        yield f"{shorten_names(bare)}: without systemd, yrnode does not start after a reboot; then deploy again"
    if old := [name for name, version in versions.items() if version and is_before(version, __version__)]:
        yield f"the upgrade restarts no rank, but after the last node there is no way back to {versions[old[-1]]}"
    containers = {node.name: node.container for node in site.nodes if node.machine.container}
    yield from format_by_node(list_container_warnings(containers, site.cluster.deploy))
    yield from format_by_node((n.name, line) for n in site.nodes if n.is_running for line in _warn_of_running_node(n))


def _warn_of_running_node(node: DeployedNode) -> Iterator[str]:
    for path in sorted(node.present_files & node.new_files.keys() - {CLUSTER_FILE}):
        yield f"{path} is in use, and is replaced by a file that differs"
    has_worker = node.status and WORKER_COMPONENT in node.status["components"]
    if has_worker and not node.successor and DSCLI in node.machine.list_new_programs():
        yield "its worker and ranks keep their datasystem for now; to switch all at once, stop and start all nodes"
