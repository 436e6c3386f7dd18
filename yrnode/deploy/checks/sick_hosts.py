"""Check the hosts for a deployment, so that one sick host does not block the others.

A fenced or replaced host with a blocker is left out. On a host that serves, only what the change causes blocks.
Neither applies to `yrnode check`, which needs all hosts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial

from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.findings import collect_facts, compare_facts, merge_findings
from yrnode.deploy.hosts.fleet import run_on_all
from yrnode.deploy.hosts.health import list_troubles
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.on_host.inspection import Inspection
from yrnode.deploy.plan.deploy_run import CheckOptions
from yrnode.deploy.ssh.shell import ProgramFailed
from yrnode.explain.status.node_differences import find_odd_nodes
from yrnode.programs import node_differences
from yrnode.programs.base.preflight.finding import Finding, Severity, apply_warn_only

NOT_CAUSED = "only a warning, because the cluster already serves with it"
Facts = Mapping[str, Mapping[str, str]]
"""The values that must be equal on all hosts, by node and then by the fact's name."""


def check_hosts(hosts: ConnectedHosts, options: CheckOptions) -> list[Finding]:
    """Check each host and compare the hosts.

    Return the findings of those that are not left out. Raises HostsFailed.
    """
    hosts.run_or_leave_out(partial(hosts.inspect_host, is_quick=options.is_quick, is_trial=options.is_trial))
    hosts.leave_out({node.name: blockers[0].line for node in hosts.nodes if (blockers := _list_blockers(node))})
    if not options.allows_differences and node_differences.NAME not in hosts.cluster.warn_only:
        hosts.leave_out(dict(find_odd_nodes(_collect_facts(hosts))))
    facts = _collect_facts(hosts)
    do_differ = any(find_odd_nodes(facts))
    in_use = [] if hosts.needs_all else filter(_is_in_use, hosts.nodes)
    suspects = [node for node in in_use if do_differ or _list_blockers(node)]
    before = {name: found for name, found in run_on_all(suspects, _inspect_unchanged).items() if found}
    reduced = ((node.machine, _reduce_findings(node, before.get(node.name))) for node in hosts.nodes)
    findings = merge_findings(reduced, is_trial=options.is_trial)
    if hosts.needs_all and not do_differ:
        findings.append(Finding.ok(node_differences.NAME, f"{len(facts)} hosts checked and compared, no differences"))
    old, new = _split_facts(facts, collect_facts(before))
    findings += (found.as_warning(NOT_CAUSED) for found in compare_facts(old))
    for found in apply_warn_only(compare_facts(new), hosts.cluster):
        if found.severity is Severity.WARNING:
            findings.append(found)
        elif options.allows_differences:
            findings.append(found.as_warning(""))
        else:
            findings.append(replace(found, advice="make them equal, or pass --allow-differences to deploy"))
    return findings


def _list_blockers(node: DeployedNode) -> list[Finding]:
    return [finding for finding in node.inspection.findings if finding.severity is Severity.BLOCKER]


def _collect_facts(hosts: ConnectedHosts) -> Facts:
    return collect_facts({node.name: node.inspection for node in hosts.nodes})


def _is_in_use(node: DeployedNode) -> bool:
    """Whether the node is healthy, or runs in a cluster that serves."""
    if node.status is None:
        return False
    return node.status["service"]["state"] in ("serving", "reduced") or not list_troubles(node.status)


def _inspect_unchanged(node: DeployedNode) -> Inspection | None:
    try:
        return node.inspect_unchanged()
    except ProgramFailed:
        # The running revision may fail on this host, and then excuses no blocker.
        return None


def _reduce_findings(node: DeployedNode, before: Inspection | None) -> list[Finding]:
    """Return the node's findings, in which a blocker that it also has without the change is only a warning."""
    known = {(finding.name, finding.message) for finding in before.findings} if before else set()
    old = [finding for finding in _list_blockers(node) if (finding.name, finding.message) in known]
    # A refusal has its own rule for a file that has served.
    old = [finding for finding in old if not finding.refused_target]
    if node.successor:
        # Neither the new container nor the old one could start again.
        old = [finding for finding in old if not finding.blocks_start]
    return [finding.as_warning(NOT_CAUSED) if finding in old else finding for finding in node.inspection.findings]


def _split_facts(facts: Facts, before: Facts) -> tuple[Facts, Facts]:
    """Split the facts into those that the deployment leaves as they are, and those that it changes.

    `before` has the facts of the serving hosts. A value of a further host is unchanged if any of them has it.
    """
    changed = set()
    for node, values in facts.items():
        compared = [before[node]] if node in before else before.values()
        changed |= {name for name, value in values.items() if all(old.get(name) != value for old in compared)}
    names = {name for values in facts.values() for name in values}
    return _select_facts(facts, names - changed), _select_facts(facts, changed)


def _select_facts(facts: Facts, names: Collection[str]) -> Facts:
    return {node: {name: values[name] for name in values if name in names} for node, values in facts.items()}
