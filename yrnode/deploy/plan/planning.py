"""Read the facts for a plan from checked hosts. Nothing here changes them."""

from __future__ import annotations

import json
from dataclasses import replace

from yrnode.deploy.containers.container_state import shorten_id
from yrnode.deploy.hosts.connected_hosts import CLUSTER_FILE, ConnectedHosts
from yrnode.deploy.hosts.fleet import format_by_node, run_on_all
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.plan.container_notes import describe_container_change, list_container_warnings
from yrnode.deploy.plan.plan import Plan, build_plan
from yrnode.deploy.plan.plan_facts import ObservedContainer, ObservedHosts, ObservedNode
from yrnode.model.text import WARNING_MARK


def plan_deployment(hosts: ConnectedHosts, *, is_unattended: bool) -> Plan:
    """Observe the hosts, and return the plan. Raises CommandFailed or UsageError if the deployment is refused."""
    plan = build_plan(_observe_hosts(hosts), is_unattended=is_unattended)
    return _add_effects(hosts, plan) if plan.replaced and not plan.stopped else plan


def _observe_hosts(hosts: ConnectedHosts) -> ObservedHosts:
    containers = {node.name: node.container for node in hosts.nodes if node.machine.container}
    supplies = hosts.nodes[0].machine.supplies
    return ObservedHosts(
        path=hosts.file.path,
        text=hosts.file.text,
        cluster=hosts.cluster,
        nodes=list(run_on_all(hosts.nodes, _observe_node).values()),
        left_out=hosts.left_out,
        new_ca_dir=hosts.certificates.ca_dir if hosts.certificates.creates_authority else None,
        unused_ca_dir=hosts.certificates.ca_dir if hosts.certificates.has_other_authority else None,
        kept_programs=supplies.kept_programs,
        absent_packages=supplies.absent_packages,
        container_warnings=format_by_node(list_container_warnings(containers, hosts.cluster.deploy)),
    )


def _observe_node(node: DeployedNode) -> ObservedNode:
    machine = node.successor or node.machine
    return ObservedNode(
        name=node.name,
        version=node.read_version(),
        status=node.status,
        revision=node.inspection.revision,
        container=_observe_container(node) if machine.container else None,
        is_running=node.is_running,
        is_interrupted=node.is_interrupted,
        needs_upgrade=node.needs_upgrade,
        outdated_processes=node.list_outdated_processes(),
        needs_securing=node.needs_securing,
        has_systemd=node.has_systemd,
        new_programs=machine.list_new_programs(),
        own_dscli=next(iter(machine.own_programs.values()), None),
        datasystem_warning=machine.datasystem_warning,
        new_files=list(node.new_files),
        overwritten_files=sorted(node.present_files & node.new_files.keys() - {CLUSTER_FILE}),
    )


def _observe_container(node: DeployedNode) -> ObservedContainer:
    container = node.container
    return ObservedContainer(
        image=container.spec.image,
        change=describe_container_change(container) if node.successor or node.is_interrupted else "",
        is_outdated=node.successor is not None,
        changes_image=container.changes_image,
        has_moves=bool(container.moves),
        lacks_unit=node.lacks_unit,
        image_id=shorten_id(container.spec.image_id),
        keeps_image=container.keeps_image,
    )


def _add_effects(hosts: ConnectedHosts, plan: Plan) -> Plan:
    """Add to the plan what each changed key will restart, as `apply --dry-run` on a node reports it.

    Only a daemon can preview that, and only if all nodes have this version. So an upgrade has no preview.
    """
    ready = [node for node in hosts.select(plan.members) if node.status and not node.status["config"]["blocker"]]
    if not ready or any(node.needs_upgrade for node in hosts.nodes):
        return plan
    file = ready[0].machine.put(hosts.file.path.name, hosts.file.text.encode())
    compared = json.loads(ready[0].run_yrnode("apply", file, *plan.apply_options, "--dry-run", "-o", "json"))
    warnings = [line.removeprefix(WARNING_MARK) for line in compared["warnings"] + compared["replacements"]]
    return replace(plan, changes=compared["changes"], warnings=[*plan.warnings, *warnings])
