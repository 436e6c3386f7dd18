"""Decide what a deployment will do on checked hosts, or refuse it. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from yrnode import __version__
from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI, name_release_link
from yrnode.config.diff import diff_clusters, format_config_change
from yrnode.config.etcd_access import OUTAGE, describe_securing
from yrnode.config.layout import get_startup_settings
from yrnode.deploy.hosts.files import list_key_scripts
from yrnode.deploy.hosts.fleet import HostsFailed, format_by_node
from yrnode.deploy.hosts.health import list_retired_nodes
from yrnode.deploy.hosts.supported_versions import PREVIOUS_RELEASE, describe_unsupported
from yrnode.deploy.on_host.inspection import UsedRevision, differ_beyond_deploy
from yrnode.deploy.plan.plan_facts import ObservedHosts, ObservedNode
from yrnode.deploy.plan.replacement_scope import ReplacementScope, plan_replacement
from yrnode.model.errors import CommandFailed
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.text import shorten_names
from yrnode.model.versions import is_before
from yrnode.node.operator.apply import reject_fixed_changes
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT

if TYPE_CHECKING:
    from yrnode.interface.revisions import ChangeEffectJson
    from yrnode.interface.status import StatusJson


@dataclass(frozen=True)
class Plan:
    steps: dict[str, list[str]]
    """The lines that the plan shows for each node."""
    members: list[str]
    """The nodes of the running revision. The others start after `apply`."""
    is_stopped: bool
    """Whether the whole cluster is stopped: no node runs a daemon."""
    replaced: int | None
    """The number of the running revision, if the file differs from it."""
    changes: list[ChangeEffectJson]
    reversals: list[str]
    """The warnings that the file undoes later revisions."""
    warnings: list[str]
    pending: list[str]
    """The targets that an earlier `apply` has left for a rollout."""
    replacement: ReplacementScope
    stopped: list[str] = field(default_factory=list)
    """The running nodes that stop to be secured. The rest of the plan is for the hosts as they are after that."""
    securing: list[str] = field(default_factory=list)
    """The lines on what the cluster gets, if it becomes a secured one."""
    adds_filter: bool = False
    """Whether the cluster has run without the port filter, and gets it."""

    @property
    def apply_options(self) -> tuple[str, ...]:
        return ("--filter",) if self.adds_filter else ()

    @property
    def has_work(self) -> bool:
        return bool(self.replaced or self.pending or self.replacement.rounds) or any(self.steps.values())


def build_plan(hosts: ObservedHosts, *, is_unattended: bool) -> Plan:
    """Decide what the deployment changes, or refuse it with CommandFailed or UsageError."""
    if problems := list(_find_problems(hosts)):
        raise HostsFailed(problems)
    stopped = [node.name for node in hosts.nodes if node.needs_securing and node.is_running]
    securing = _describe_securing(hosts)
    hosts = replace(hosts, nodes=[_stop_node(node) if node.name in stopped else node for node in hosts.nodes])
    pending = list_pending_targets(hosts.status)
    has_other_changes = bool(pending)
    running = hosts.cluster
    reversals = []
    if replaced := _find_replaced_revision(hosts):
        reversals = _describe_reversal(hosts, replaced, is_unattended=is_unattended)
        running = replaced.parse()
        retired = list_retired_nodes(hosts.status) if hosts.status else ()
        reject_fixed_changes(running, hosts.cluster, str(hosts.path), is_stopped=hosts.is_stopped, retired=retired)
        has_other_changes |= differ_beyond_deploy(replaced, hosts.text) or _adds_filter(hosts, replaced)
    replacement = plan_replacement(hosts, running, has_other_changes=has_other_changes)
    warnings = [*_list_warnings(hosts), *_warn_of_other_datasystem(running, hosts.cluster)]
    if replacement.rounds and has_other_changes:
        warnings.append(
            "the new containers start with the running revision; the other changes are rolled out after that"
        )
    return Plan(
        steps={
            node.name: [
                *(["stop yrnode with all its components"] if node.name in stopped else []),
                *_list_steps(node, _predict_restart_keys(hosts, node, running)),
            ]
            for node in hosts.nodes
        },
        members=[node.name for node in hosts.nodes if node.name in running.nodes],
        is_stopped=hosts.is_stopped,
        replaced=(replaced.number or 1) if replaced else None,
        changes=[{**format_config_change(change), "effect": ""} for change in diff_clusters(running, hosts.cluster)],
        reversals=reversals,
        warnings=warnings,
        pending=pending,
        replacement=replacement,
        stopped=stopped,
        securing=securing,
        adds_filter=bool(replaced and _adds_filter(hosts, replaced)),
    )


def _stop_node(node: ObservedNode) -> ObservedNode:
    return replace(node, is_running=False, status=None, needs_upgrade=False)


def _describe_securing(hosts: ObservedHosts) -> list[str]:
    revisions = [node.revision for node in hosts.nodes if node.revision and node.needs_securing]
    if not revisions:
        return []
    lines = list(describe_securing(revisions[0].parse(), hosts.cluster))
    running = [node for node in hosts.nodes if node.is_running]
    if running and all(node.needs_securing for node in running):
        lines.append(OUTAGE)
    if hosts.left_out:
        lines.append(f"{shorten_names(list(hosts.left_out))} can rejoin only after another yrnode deploy")
    return lines


def _find_replaced_revision(hosts: ObservedHosts) -> UsedRevision | None:
    """Return the hosts' latest revision, which the file will replace. Return None if nothing changes."""

    def get_priority(revision: UsedRevision) -> tuple[int, int, int]:
        """Prefer the latest revision, as seen by the node with the most history.

        One that joined late may lack some.
        """
        return revision.number, revision.reversal.equal_revision, len(revision.reversal.undone_keys)

    latest = max((node.revision for node in hosts.nodes if node.revision), key=get_priority, default=None)
    if latest and (latest.text != hosts.text or _changes_key(hosts) or _adds_filter(hosts, latest)):
        return latest
    return None


def _adds_filter(hosts: ObservedHosts, running: UsedRevision) -> bool:
    return hosts.cluster.network.filter and not running.parse().network.filter


def _changes_key(hosts: ObservedHosts) -> bool:
    """Whether a running node gets another script with the API key, which then needs `apply` and a rollout."""
    overwritten = {path for node in hosts.nodes if node.is_running for path in node.overwritten_files}
    return not overwritten.isdisjoint(list_key_scripts(hosts.cluster))


def _describe_reversal(hosts: ObservedHosts, current: UsedRevision, *, is_unattended: bool) -> list[str]:
    """Return the warnings that the file undoes recent revisions.

    Raises CommandFailed if the file equals an earlier revision and no operator confirms the plan.
    """
    fetch = "get the current file with yrnode config show, and restore its redacted secrets"
    undone = sorted(current.reversal.undone_keys.items())
    lines = [f"{hosts.path} undoes revision {number} in {shorten_names(keys)}" for number, keys in undone]
    if equal := current.reversal.equal_revision:
        stale = f"{hosts.path} is stale: it is revision {equal}, and the cluster has revision {current.number}"
        if is_unattended:
            raise CommandFailed(f"{stale}; {fetch}; to roll back, run without --yes")
        return [stale, *lines]
    if lines:
        lines.append(f"if you have edited an outdated copy, {fetch}")
    return lines


def list_restart_keys(started_with: Mapping[str, str], cluster: Cluster, node: str) -> list[str]:
    """Return the keys of `cluster` that take effect only when the node's daemon restarts."""
    return [key for key, value in get_startup_settings(cluster, node).items() if started_with.get(key) != value]


def _predict_restart_keys(hosts: ObservedHosts, node: ObservedNode, running: Cluster) -> list[str]:
    if node.status and not (node.needs_upgrade or node.has_outdated_container):
        return list_restart_keys(node.status["startup_settings"], hosts.cluster, node.name)
    if hosts.is_stopped or node.name not in running.nodes:
        return []
    # Its new daemon starts before the file is applied.
    return list_restart_keys(get_startup_settings(running, node.name), hosts.cluster, node.name)


def list_pending_targets(status: StatusJson | None) -> list[str]:
    """Return the targets that a rollout would change now. It leaves out those that need a fenced node."""
    targets = status["config"]["targets"] if status else ()
    return list(dict.fromkeys(t["name"] for t in targets if t["pending"] and not t["fenced_nodes"]))


def _find_problems(hosts: ObservedHosts) -> Iterator[tuple[str, str]]:
    for node in hosts.nodes:
        if node.version and (problem := describe_unsupported(node.version, is_running=node.is_running)):
            yield node.name, problem
        elif node.status and not node.needs_securing:
            yield from ((node.name, step) for step in _list_upgrade_steps(node, node.status))
    yield from _check_other_nodes(hosts)
    revisions = {node.name: node.revision for node in hosts.nodes if node.revision}
    first: dict[int, str] = {}
    for name, revision in revisions.items():
        other = first.setdefault(revision.number, name)
        if revision.number and revisions[other].text != revision.text:
            yield (
                name,
                f"its revision {revision.number} differs from that of {other}, so they belong to different clusters",
            )


def _list_upgrade_steps(node: ObservedNode, status: StatusJson) -> Iterator[str]:
    """Name the steps of the previous upgrade that are missing. A node that is about to stop needs none."""
    components = status["components"]
    is_alone = ROUTER in components and RELAY not in components
    if is_alone and status["router"] and status["router"]["kind"] not in ("relay", "command"):
        yield "its router still runs without the relay; first run on that host: yrnode apply --add-relay --rollout"
    for name in node.outdated_processes:
        group = components[name]["group"]
        subject = f"group {group}" if group else "its relay"
        target = group or f"{name} --node {node.name}"
        yield f"{subject} has run since before the upgrade to {PREVIOUS_RELEASE}; first run: yrnode restart {target}"


def _check_other_nodes(hosts: ObservedHosts) -> Iterator[tuple[str, str]]:
    """Check the versions of the present nodes that are skipped or not in the file, and so are not upgraded."""
    deployed = {node.name for node in hosts.nodes}
    replaced = _find_replaced_revision(hosts)
    by_version = hosts.status["versions"]["nodes"] if hosts.status else {}
    others = ((name, version) for version, names in by_version.items() for name in names if name not in deployed)
    for name, version in others:
        if problem := describe_unsupported(version):
            yield name, problem
        elif version != __version__ and replaced and name in {*replaced.parse().nodes, *hosts.cluster.nodes}:
            cause = f"it would keep yrnode {version}, and a changed file is not applied while versions differ"
            yield name, f"{cause}; upgrade it too, stop yrnode there, or power it off"


def _list_steps(node: ObservedNode, restart_keys: list[str]) -> Iterator[str]:
    if node.new_programs:
        yield f"copy {', '.join(map(_name_program, node.new_programs))}"
    if node.own_dscli:
        yield f"use the datasystem of {node.own_dscli} instead of the copy"
    if node.new_files:
        yield f"write {', '.join(path.name for path in node.new_files)}"
    if node.needs_securing:
        yield "mark its revision as secured"
    if node.needs_upgrade:
        yield f"upgrade yrnode {node.version} to {'another build' if node.version == __version__ else __version__}"
    if node.container and node.container.lacks_unit:
        yield "let the systemd unit yrnode manage the running container"
    if node.container and node.container.change:
        yield node.container.change
    elif not node.is_running:
        way = "with systemd" if node.has_systemd else "in the background"
        yield f"install yrnode {__version__}"
        yield f"start it in {node.container.image}" if node.container else f"start it {way}"
    if restart_keys:
        yield f"restart only the daemon for {', '.join(restart_keys)}"


def _name_program(link: str) -> str:
    return "the datasystem" if link == DSCLI else link.replace(name_release_link(""), "datasystem ")


def _warn_of_other_datasystem(running: Cluster, new: Cluster) -> Iterator[str]:
    is_same = (running.datasystem.version, running.bin.dscli) == (new.datasystem.version, new.bin.dscli)
    if running.datasystem.enabled and new.datasystem.enabled and not is_same:
        yield "the datasystem changes: the cache starts empty, and a group serves without it until its own restart"


def _list_warnings(hosts: ObservedHosts) -> Iterator[str]:
    yield from (f"{name} is skipped because {reason}" for name, reason in hosts.left_out.items())
    if _changes_key(hosts):
        yield "the script with the API key has changed, so all groups restart, and clients need the new key"
    if hosts.new_ca_dir:
        yield f"the deployment creates a CA in {hosts.new_ca_dir}; save it afterwards with yrnode backup"
    if hosts.unused_ca_dir:
        yield f"the hosts keep their certificates, which were signed by a different CA than {hosts.unused_ca_dir}"
    if hosts.absent_packages:
        yield f"deploy.packages: {hosts.absent_packages} is not on this machine, so the default wheels are used"
    for name, path in hosts.kept_programs.items():
        yield f"deploy.programs.{name}: {path} is not on this machine, so the hosts keep their copies"
    if bare := [node.name for node in hosts.nodes if not (node.is_running or node.has_systemd or node.container)]:
        yield f"{shorten_names(bare)}: without systemd, yrnode does not start after a reboot; then deploy again"
    if old := [node.version for node in hosts.nodes if node.version and is_before(node.version, __version__)]:
        yield f"the upgrade does not restart ranks, but you cannot downgrade to {old[-1]} afterwards"
    yield from hosts.container_warnings
    yield from format_by_node((n.name, n.datasystem_warning) for n in hosts.nodes if n.datasystem_warning)
    yield from format_by_node(
        (n.name, line) for n in hosts.nodes if n.is_running for line in _warn_of_running_node(n)
    )


def _warn_of_running_node(node: ObservedNode) -> Iterator[str]:
    for path in node.overwritten_files:
        yield f"{path} is in use, and is replaced by a file that differs"
    has_worker = node.status and WORKER_COMPONENT in node.status["components"]
    if has_worker and not node.has_outdated_container and DSCLI in node.new_programs:
        yield "its worker and ranks keep their datasystem for now; to switch all at once, stop and start all nodes"
