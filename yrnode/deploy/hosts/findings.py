"""Join the findings of several hosts, and compare the hosts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from yrnode.config.port_filter import FILTER_COMMAND
from yrnode.deploy.hosts import lost_variables
from yrnode.deploy.hosts.bundles import format_download_command
from yrnode.deploy.hosts.fleet import format_by_node
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.on_host.inspection import Inspection
from yrnode.explain.status.node_differences import find_odd_nodes
from yrnode.model.blockers import name_flag_check
from yrnode.model.errors import SeveralFailures
from yrnode.model.grouping import group_pairs
from yrnode.programs import filter_checks, node_differences
from yrnode.programs.base.preflight.finding import Finding, Severity
from yrnode.programs.datasystem import preflight_client
from yrnode.programs.vllm.preflight import ascend_versions, npus, yuanrong_backend
from yrnode.programs.vllm.preflight.rank_setup import ASCEND

MAX_DIFFERENCES = 5
"""The most differences that are shown for one node. A wrong model has hundreds."""
_SOURCES = {
    "bin.etcd": (
        "get 3.5.3 or later for {machine} from github.com/etcd-io/etcd, and set deploy.programs.etcd or pass "
        "--program etcd=FILE"
    ),
    "bin.vllm_router": "run {download}, and set deploy.programs.vllm-router to DIR or pass --program vllm-router=DIR",
    "bin.keepalived": "install the distribution's package keepalived on the host",
    "bin.nft": "install the distribution's package nftables on the host",
    "bin.vllm": "install vllm-ascend, set bin.vllm to its path, or set deploy.image",
}
_OF_HARDWARE = (npus.NAME, npus.LINKS, npus.ADDRESSES, ascend_versions.CANN, ascend_versions.DRIVER)
_OF_IMAGE = (ASCEND, "transformers")
_OF_DATASYSTEM = (yuanrong_backend.SDK, yuanrong_backend.PAIR, preflight_client.NAME)


def merge_findings(
    hosts: Iterable[tuple[StagedMachine, Iterable[Finding]]], *, is_trial: bool = False
) -> list[Finding]:
    """Return the findings that an operator must read, with equal ones merged. Each message begins with its nodes."""
    nodes = group_pairs(
        (_advise(finding, machine), machine.name)
        for machine, findings in hosts
        for finding in findings
        if _is_shown(finding, is_trial) and finding.name != node_differences.NAME
    )
    return [_name_nodes(finding, names) for finding, names in nodes.items()]


def _is_shown(finding: Finding, is_trial: bool) -> bool:
    """Return whether the operator sees this finding. Warnings and blockers are always shown.

    A trial also shows what was read of the hardware, and whether the flags and the variables were checked.
    """
    if finding.severity not in (Severity.OK, Severity.NOT_APPLICABLE) or (is_trial and finding.is_unchecked):
        return True
    is_of_hardware = finding.severity is Severity.OK and finding.name in _OF_HARDWARE
    return is_trial and (
        is_of_hardware or finding.name == lost_variables.NAME or finding.name.startswith(name_flag_check(""))
    )


def _name_nodes(finding: Finding, nodes: Iterable[str]) -> Finding:
    message = f"{', '.join(nodes)}: {replace(finding, note='').line}"
    named = Finding(finding.name, finding.severity, message, note=finding.note)
    return replace(named, is_unchecked=finding.is_unchecked, advises_against_cache=finding.advises_against_cache)


def _advise(finding: Finding, machine: StagedMachine) -> Finding:
    subject = finding.missing_key or finding.name
    advice = finding.advice
    if subject in _SOURCES and finding.was_searched:
        download = format_download_command("vllm-router", machine.platform)
        advice = _SOURCES[subject].format(machine=machine.platform.machine, download=download)
        if finding.name == filter_checks.NAME:
            advice += ", or set network.filter to false if a firewall already blocks other hosts"
    if finding.name == filter_checks.NAME:
        # Unlike `apply`, it also brings nft into the containers.
        advice = advice.replace(FILTER_COMMAND, "yrnode deploy --filter")
    if subject in _OF_DATASYSTEM or (subject == "bin.dscli" and finding.was_searched):
        advice = machine.datasystem_problem or "set deploy.programs.dscli to a compatible datasystem wheel"
    if machine.container and subject in _OF_IMAGE:
        advice = f"this cannot be mounted, so it needs an image of your own: {advice}"
    return replace(finding, message=finding.message.replace(f"{machine.stage}/files", ""), advice=advice)


def collect_facts(hosts: Mapping[str, Inspection]) -> dict[str, dict[str, str]]:
    """Return by node the facts that must be equal on all hosts, including the files of each model."""
    facts = {name: dict(host.facts) for name, host in hosts.items()}
    files = sorted({(model, file) for host in hosts.values() for model in host.models for file in host.models[model]})
    for name, host in hosts.items():
        facts[name] |= {f"{m}/{file}": host.models[m].get(file, "missing") for m, file in files if m in host.models}
    return facts


def compare_facts(facts: Mapping[str, Mapping[str, str]]) -> list[Finding]:
    """Return blockers for the facts in which a node differs from the others. `facts` has them by node.

    Beyond `MAX_DIFFERENCES` for one node, the differences are only counted.
    """
    shown = []
    for name, lines in group_pairs(find_odd_nodes(facts)).items():
        more = [f"{len(lines) - MAX_DIFFERENCES} more differences"] if lines[MAX_DIFFERENCES:] else []
        shown += [(name, line) for line in lines[:MAX_DIFFERENCES] + more]
    return [Finding.blocker(node_differences.NAME, line) for line in format_by_node(shown)]


def compare_inspections(hosts: Mapping[str, Inspection]) -> list[Finding]:
    return compare_facts(collect_facts(hosts))


def reject_blockers(findings: Iterable[Finding], outcome: str) -> None:
    if lines := [finding.line for finding in findings if finding.severity is Severity.BLOCKER]:
        raise SeveralFailures(*lines, f"deploy: {outcome}")
