"""The phases that change the hosts. Each can be repeated, so the run after an interruption only needs a new plan."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from yrnode import __version__
from yrnode.config.layout import list_node_groups
from yrnode.deploy import lease
from yrnode.deploy.first_request import format_first_request
from yrnode.deploy.hosts.connected_hosts import CLUSTER_FILE, ConnectedHosts
from yrnode.deploy.hosts.files import list_key_scripts
from yrnode.deploy.hosts.findings import merge_findings, reject_blockers
from yrnode.deploy.hosts.fleet import HostsFailed, format_by_node, run_on_all
from yrnode.deploy.hosts.health import find_need_for_action, is_serving, list_fenced_nodes, list_troubles
from yrnode.deploy.hosts.node import DAEMON_TIMEOUT_S, POLL_PERIOD_S, DeployedNode
from yrnode.deploy.hosts.record import record_changes
from yrnode.deploy.on_host.context_lengths import ContextLength, LengthRequest, read_context_lengths
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.deploy.plan.plan import Plan, list_pending_targets, list_restart_keys
from yrnode.deploy.replacement import ContainerRollout
from yrnode.deploy.traffic_check import ContainerTraffic, choose_observer, run_checked_rollout
from yrnode.model.errors import CommandFailed
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.model.units import format_time_span
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.util.start_wait import DefaultTimeout, StartWait

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson

HEALTH_TIMEOUT_S = 60.0
"""How long to wait for a node's health after a restart of its daemon.

A new daemon needs some seconds for its first checks, and the others for its first report.
"""
SERVING_POLL_PERIOD_S = 3.0
"""The time between two status polls. Each starts processes on all hosts, which compete with the starting ranks."""


def announce_deployment(run: DeployRun) -> None:
    """Show the daemons that a deployment is at work, so that they keep the nodes stopped that it drains.

    Checks and dry runs do not announce themselves, and so do not prolong such a stop.
    """
    run_on_all(run.hosts.nodes, lease.announce_deployment)


def install_on_hosts(run: DeployRun) -> None:
    """Copy the programs and files to the hosts, and create the components' users. No daemon starts yet.

    A running container gets its systemd unit if that is missing. A host with new users is checked again, and a
    blocker there ends the deployment.
    """
    hosts, plan = run.hosts, run.plan

    def install(node: DeployedNode) -> bool:
        record_changes(hosts, node)
        is_replaced = node.name in plan.replacement.nodes
        # The programs of a new container are installed when the old one has stopped.
        if node.is_running or not is_replaced:
            node.machine.install()
        # A running node gets a changed key just before `apply`, and its file when `apply` has accepted it.
        kept = {CLUSTER_FILE, *node.present_files.intersection(list_key_scripts(hosts.cluster))}
        keeps_files = node.is_running or is_replaced
        node.write_files(*(path for path in node.new_files if path not in kept or not keeps_files))
        node.add_missing_unit()
        hosts.report(f"{node.name}: files copied")
        return node.create_users()

    hosts.certificates.save()
    has_new_users = run_on_all([node for node in hosts.nodes if plan.steps[node.name]], install)
    # New users may be unable to read a program.
    changed = [node for node in hosts.nodes if has_new_users.get(node.name)]
    run_on_all(changed, partial(hosts.inspect_host, is_quick=True, is_trial=run.is_switch))
    findings = merge_findings((node.machine, node.inspection.findings) for node in changed)
    reject_blockers(findings, "nothing was started")


def stop_unsecured_nodes(run: DeployRun) -> None:
    """Stop the nodes that are to be secured. The CA is saved first, so that a failure of that stops nothing."""

    def stop(node: DeployedNode) -> None:
        node.stop(run.timeout_s)
        run.hosts.report(f"{node.name}: stopped")

    run.hosts.certificates.save()
    run_on_all(run.hosts.select(run.plan.stopped), stop)


def apply_to_stopped_cluster(run: DeployRun) -> None:
    """Store the new file on the nodes of a stopped cluster, because their saved revision may be unable to start.

    So it is on a stopped node that is to be secured.
    """
    hosts = run.hosts

    def apply(node: DeployedNode) -> None:
        revision = node.inspection.revision
        if node.needs_securing:
            node.run_yrnode("apply", CLUSTER_FILE, "--local", "--secure", "--yes")
        elif run.plan.is_stopped and revision and revision.text != hosts.file.text:
            node.run_yrnode("apply", "--local", "--yes")

    run_on_all(hosts.nodes, apply)


def start_members(run: DeployRun) -> None:
    _start_nodes(run.hosts, _list_members_to_start(run))


def _list_members_to_start(run: DeployRun) -> list[DeployedNode]:
    return [node for node in run.members if not node.is_running and node.name not in run.plan.replacement.nodes]


def resume_replacement(run: DeployRun) -> None:
    if run.plan.replacement.has_begun:
        _run_replacement(run)


def replace_containers(run: DeployRun) -> None:
    if not run.plan.replacement.has_begun:
        _run_replacement(run)


def _run_replacement(run: DeployRun) -> None:
    ContainerRollout(run.plan.replacement, run.members, run.hosts.report, ContainerTraffic(run)).run(run.timeout_s)


def apply_file(run: DeployRun) -> None:
    hosts, plan = run.hosts, run.plan
    run_on_all(hosts.nodes, lambda node: node.write_files(*list_key_scripts(hosts.cluster)))
    # A stopped cluster has got the file already, but only a daemon turns the port filter on.
    if plan.replaced and (plan.adds_filter or not plan.is_stopped):
        _wait_for_etcd(run.members)
        if plan.is_stopped:
            plan = replace(plan, replaced=run.members[0].wait_for_daemon()["config"]["revision"])
        run_on_all(run.members[:1], lambda node: _apply_on_node(hosts, node, plan))
    run_on_all(hosts.nodes, lambda node: node.write_files(CLUSTER_FILE))


def start_new_nodes(run: DeployRun) -> None:
    """Start the nodes that the file adds, and wait until all nodes have joined the cluster."""
    hosts = run.hosts
    _start_nodes(hosts, [node for node in hosts.nodes if not node.is_running and node.name not in run.plan.members])
    _wait_for_etcd(hosts.nodes)
    _wait_for_returned_nodes(hosts, run.timeout_s)


def _start_nodes(hosts: ConnectedHosts, nodes: Sequence[DeployedNode]) -> None:
    def start(node: DeployedNode) -> None:
        node.start()
        hosts.report(f"{node.name}: yrnode runs")

    run_on_all(nodes, start)


def upgrade_nodes(run: DeployRun) -> None:
    """Upgrade one daemon at a time, and stop if a node is not healthy.

    While versions differ, `apply` refuses the file that could repair a node. So an upgrade begins only if all nodes
    are healthy, and an interrupted one is not stopped by the faults that a node has before its turn.
    """
    hosts = run.hosts
    waiting = [node for node in hosts.nodes if node.needs_upgrade]
    if not waiting:
        return
    has_begun = len({node.status["version"] for node in hosts.nodes if node.status}) > 1
    # The ranks of a node that has just started need time to load.
    timeout_s = run.timeout_s if _list_members_to_start(run) else min(run.timeout_s, HEALTH_TIMEOUT_S)

    def wait_for_health(moment: str, node: DeployedNode, ignored: Collection[str] = ()) -> None:
        problem = f"not healthy {moment} its upgrade, so the upgrade was stopped"
        node.wait_for_status(
            lambda status: not list_troubles(status, ignored),
            timeout_s,
            lambda: f"{problem}: {list_troubles(node.status, ignored)[0]}",
        )

    def upgrade(node: DeployedNode) -> None:
        hosts.report(f"{node.name}: upgrading")
        known_faults = list(node.wait_for_daemon()["unready"]) if has_begun else []
        wait_for_health("before", node, known_faults)
        node.upgrade()
        wait_for_health("after", node, known_faults)
        node.machine.host.run_setup("prune")
        hosts.report(f"{node.name}: upgraded")

    if not has_begun:
        run_on_all(waiting, partial(wait_for_health, "before"))
    if not (has_begun and run.plan.replaced):
        # This version may be what has ended the last run. A changed file may be the repair.
        run_on_all([n for n in hosts.nodes if n.is_running and n not in waiting], partial(wait_for_health, "after"))
    for node in waiting:
        run_on_all([node], upgrade)


def _apply_on_node(hosts: ConnectedHosts, node: DeployedNode, plan: Plan) -> None:
    deployed = {each.name for each in hosts.nodes}

    def is_upgraded(status: StatusJson) -> bool:
        by_version = status["versions"]["nodes"]
        return all(deployed.isdisjoint(names) for version, names in by_version.items() if version != __version__)

    # The last upgraded node may not have published its version yet.
    problem = "the nodes still run different versions, so the file was not applied; see yrnode status"
    status = node.wait_for_status(is_upgraded, HEALTH_TIMEOUT_S, lambda: problem)
    if status["config"]["revision"] != plan.replaced:
        raise CommandFailed("another revision was applied since the plan; deploy again to compare with it")
    file = node.machine.put(hosts.file.path.name, hosts.file.text.encode())
    try:
        node.run_yrnode("apply", file, *plan.apply_options, "--yes")
    except CommandFailed:
        # The revision is the current one although a node rejects it.
        rejecting = _report_new_revision(hosts, node, plan)
        if not rejecting or not rejecting <= _list_sick_nodes(hosts):
            raise
    else:
        _report_new_revision(hosts, node, plan)


def _report_new_revision(hosts: ConnectedHosts, node: DeployedNode, plan: Plan) -> set[str]:
    """Report the revision if it was stored. Return the nodes that reject it."""
    config = node.wait_for_daemon()["config"]
    if config["revision"] == plan.replaced:
        return set()
    hosts.report(f"revision {config['revision']} is current")
    for line in format_by_node(config["rejected"].items()):
        hosts.report(f"  rejected by {line}")
    return set(config["rejected"])


def _list_sick_nodes(hosts: ConnectedHosts) -> set[str]:
    """Return the nodes that may reject any revision, for a fault that the plan has named."""
    return {*hosts.left_out, *(n.name for n in hosts.nodes if any(f.blocks_start for f in n.inspection.findings))}


def _wait_for_returned_nodes(hosts: ConnectedHosts, timeout_s: float) -> None:
    """Wait until no deployed node is fenced.

    One that is still fenced after the timeout is left out of the rollout.
    """
    deadline = time.monotonic() + min(timeout_s, DAEMON_TIMEOUT_S)
    names = {node.name for node in hosts.nodes}
    while fenced := sorted(names.intersection(list_fenced_nodes(hosts.nodes[0].wait_for_daemon()))):
        if time.monotonic() > deadline:
            hosts.left_out.update(dict.fromkeys(fenced, "it runs, but is still fenced; see yrnode status"))
            return
        time.sleep(POLL_PERIOD_S)


def _wait_for_etcd(nodes: Sequence[DeployedNode]) -> None:
    def wait(node: DeployedNode) -> None:
        node.wait_for_status(
            lambda s: not s["config"]["blocker"], DAEMON_TIMEOUT_S, lambda: list_troubles(node.status)[0]
        )

    run_on_all(nodes, wait)


def roll_out(run: DeployRun) -> None:
    hosts, node = run.hosts, choose_observer(run.members)
    status = node.read_status()
    pending = list_pending_targets(status)
    rejections = _find_rejected_targets(hosts, status) if status else {}
    for name, rejection in rejections.items():
        hosts.report(f"skipping {name}: {rejection}; correct that, and deploy again")
    others = [name for name in pending if name not in rejections]
    if not others:
        return
    command = ("rollout", *(others if rejections else ()))
    options = (f"--traffic-check={run.traffic.check.value}", f"--traffic-timeout={run.traffic.timeout_s:.0f}s")
    if run.confirm:
        node.run_yrnode(*command, "--dry-run", *options, on_line=hosts.report)
        run.confirm("Roll out?")
    timeout = () if isinstance(run.timeout_s, DefaultTimeout) else (f"--timeout={run.timeout_s:.0f}s",)
    run_checked_rollout(run, node, (*command, "--yes", *timeout, *options))
    status = node.read_status()
    for target in status["config"]["targets"] if status else ():
        if target["pending"] and target["returned"]:
            raise CommandFailed(f"{target['name']} failed with this file, and runs a previous one; correct it")


def _find_rejected_targets(hosts: ConnectedHosts, status: StatusJson) -> dict[str, str]:
    """Return the rollout targets that a sick host could not start again, each with the reason.

    They keep running with their present revision.
    """
    targets = status["config"]["targets"]
    if any(target["returned"] for target in targets):
        # A rollout that names its targets would try the failed revision again.
        return {}
    sick = _list_sick_nodes(hosts)
    return {t["name"]: t["rejection"] for t in targets if sick.intersection(t["rejected_by"])}


def restart_daemons(run: DeployRun) -> None:
    """Restart, one at a time, the daemons that still use earlier values of keys such as `api.listen`."""
    hosts = run.hosts
    sick = _list_sick_nodes(hosts)
    statuses = run_on_all(hosts.nodes, DeployedNode.wait_for_daemon)
    for node in hosts.nodes:
        status = statuses[node.name]
        keys = ", ".join(list_restart_keys(status["startup_settings"], hosts.cluster, node.name))
        if not keys:
            continue
        if node.name in sick or node.name in status["config"]["rejected"]:
            warning = f"{node.name}: its daemon might not start again, so it keeps its {keys}; see yrnode status"
            hosts.report(f"warning: {warning}")
            run.warnings.append(warning)
        else:
            hosts.report(f"{node.name}: restarting the daemon for {keys}")
            run_on_all([node], partial(_restart_daemon, run))


def _restart_daemon(run: DeployRun, node: DeployedNode) -> None:
    was_healthy = not list_troubles(node.read_status())
    status = node.restart_daemon()
    if keys := list_restart_keys(status["startup_settings"], run.hosts.cluster, node.name):
        raise CommandFailed(f"its daemon has restarted without the file's {', '.join(keys)}; deploy again")
    if was_healthy:
        node.wait_for_status(
            lambda status: not list_troubles(status),
            min(run.timeout_s, HEALTH_TIMEOUT_S),
            lambda: f"not healthy after the restart of its daemon: {list_troubles(node.status)[0]}",
        )


def _await_failed_tasks(run: DeployRun, statuses: Mapping[str, StatusJson]) -> None:
    """Let the deployment fail if a task of a daemon keeps failing, because a part of it may not be in effect.

    A task stays in the status for some minutes after a single failure, so only a further failure counts.
    """
    first = statuses
    deadline = time.monotonic() + min(run.timeout_s, HEALTH_TIMEOUT_S)
    while any(status["failed_tasks"] for status in statuses.values()) and time.monotonic() < deadline:
        time.sleep(SERVING_POLL_PERIOD_S)
        statuses = run_on_all(run.hosts.nodes, DeployedNode.wait_for_daemon)
    for node, status in statuses.items():
        for name, task in status["failed_tasks"].items():
            if task["count"] > first[node]["failed_tasks"].get(name, task)["count"]:
                run.failures.append(f"{node}: the task {name!r} of yrnode keeps failing: {task['error']}")


def wait_until_serving(run: DeployRun) -> None:
    """Wait until all nodes are healthy and the cluster serves, and print the progress.

    Raises CommandFailed after the timeout, or as soon as an operator has to act.
    """
    hosts = run.hosts
    wait = StartWait(run.timeout_s)
    shown: set[tuple[str, str]] = set()
    while True:
        statuses = run_on_all(hosts.nodes, DeployedNode.wait_for_daemon)
        troubles = {name: found[0] for name, status in statuses.items() if (found := list_troubles(status))}
        for name, status in statuses.items():
            components = status["components"].items()
            awaited = next((f"waiting for {key}" for key, c in components if c["state"] != "ready"), "")
            if (text := awaited if name in troubles else "ready") and (name, text) not in shown:
                shown.add((name, text))
                hosts.report(f"{name}: {text}")
        first = statuses[hosts.nodes[0].name]
        if not troubles and is_serving(first) and (final := hosts.nodes[0].read_status("?traffic=1")):
            run.status = final
            _await_failed_tasks(run, statuses)
            return
        if reason := find_need_for_action(first):
            raise CommandFailed(f"{reason}; see yrnode status")
        if wait.is_over(statuses.values()):
            troubles = troubles or {hosts.nodes[0].name: first["service"]["headline"]}
            raise HostsFailed(
                (name, f"after {format_time_span(wait.limit_s)}: {text}") for name, text in troubles.items()
            )
        time.sleep(SERVING_POLL_PERIOD_S)


def compare_mounts(run: DeployRun) -> None:
    nodes = [node for node in run.hosts.nodes if node.machine.container]
    problems = run_on_all(nodes, lambda node: node.describe_stale_mounts(must_be_used=True))
    run.failures += format_by_node((name, problem) for name, problem in problems.items() if problem)


def report_service(run: DeployRun) -> None:
    hosts = run.hosts
    hosts.report(run.status["service"]["headline"])
    if hosts.left_out:
        hosts.report(f"skipped: {', '.join(hosts.left_out)}")
    endpoints = run.status["traffic"]["endpoints"]
    has_key = any(rank.env.get(API_KEY_VARIABLE) for node in hosts.nodes for rank in node.inspection.ranks)
    key_file = run.status["config"].get("generated_key_file", "")
    for line in format_first_request(hosts.file.cluster, endpoints, has_key=has_key, key_file=key_file):
        hosts.report(line)
    run.max_model_len = _report_lengths(hosts)
    for endpoint in endpoints:
        hosts.report(f"for clients: model {', '.join(endpoint['models'])} at {endpoint['url']}")


def _report_lengths(hosts: ConnectedHosts) -> dict[str, int]:
    """Print the context length of each group, and return it in tokens by group.

    With `max-model-len: auto`, it is known only after the start. The cluster serves, so a failure is only a warning.
    """

    def read(node: DeployedNode) -> list[ContextLength]:
        request = LengthRequest(hosts.file.text, node.name, bool(node.machine.container))
        try:
            return node.machine.call(read_context_lengths, request)
        except CommandFailed as e:
            hosts.report(f"warning: {node.name}: max-model-len was not read: {e}")
            return []

    by_node = run_on_all([node for node in hosts.nodes if list_node_groups(hosts.cluster, node.name)], read)
    by_group = group_pairs((length.group, length) for lengths in by_node.values() for length in lengths)
    shortest = [min(lengths, key=lambda length: length.fitting) for lengths in by_group.values()]
    for line in format_lengths(shortest):
        hosts.report(line)
    return {length.group: length.fitting for length in shortest}


def format_lengths(lengths: Sequence[ContextLength]) -> Iterator[str]:
    """Yield one line for each distinct context length, with its groups. `lengths` has one entry for each group."""
    for tokens, equal in group_pairs((length.fitting, length) for length in lengths).items():
        line = f"max-model-len: {tokens} tokens in {shorten_names([length.group for length in equal])}"
        if any(length.accepted > tokens for length in equal):
            line += "; this vLLM accepts longer requests that it cannot serve, so replace auto with this number"
        yield line
