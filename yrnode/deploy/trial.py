"""`yrnode check`, `verify` and `collect` over ssh, for hosts that serve without yrnode."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from yrnode.config.layout import list_node_servers
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.on_host.trial import CollectionRequest, collect_node, verify_node
from yrnode.deploy.plan.planning import plan_deployment
from yrnode.model.errors import CommandFailed, SeveralFailures, UsageError
from yrnode.model.text import sanitize_text
from yrnode.programs.base.preflight.finding import Finding
from yrnode.programs.router.router_spec import find_prompt_hazard
from yrnode.programs.vllm.client.cache_verification import NO_SECOND_RANK
from yrnode.programs.vllm.client.verification import NOT_CONFIGURED, RankReport, VerificationReport


def check_plan(hosts: ConnectedHosts) -> list[Finding]:
    """Return the warnings of the plan that `yrnode deploy` would show, or its reasons to refuse."""
    name = "deploy"
    try:
        plan = plan_deployment(hosts, is_unattended=False)
    except (SeveralFailures, UsageError) as e:
        return [Finding.blocker(name, line) for line in e.lines]
    except CommandFailed as e:
        return [Finding.blocker(name, str(e))]
    return [Finding.warning(name, line) for line in (*plan.reversals, *plan.warnings)]


def verify_hosts(hosts: ConnectedHosts) -> VerificationReport:
    """Test one host after another, so that the test requests do not add up."""
    reports = {}
    gaps = {}
    for node in hosts.nodes:
        try:
            request = node.prepare_inspection(hosts.file.text, is_quick=True, is_trial=True)
            reports[node.name] = node.machine.call(verify_node, request)
            hosts.report(f"{node.name}: tested")
        except CommandFailed as e:
            gaps[node.name] = sanitize_text(e)
    hazard = find_prompt_hazard(hosts.cluster)
    return VerificationReport(
        ranks=tuple(_explain_single_rank(rank) for report in reports.values() for rank in report.ranks),
        router=f"not tested: {hazard}" if hazard else _join_router_results(reports),
        cluster_ranks=sum(len(list_node_servers(hosts.cluster, name)) for name in hosts.cluster.nodes),
        gaps=gaps,
    )


def _explain_single_rank(rank: RankReport) -> RankReport:
    """Add to the result "no second rank" that a trial tests each node alone. Another node may well have one."""
    if rank.external_cache != NO_SECOND_RANK:
        return rank
    return replace(rank, external_cache=f"{NO_SECOND_RANK}, in a trial on one node")


def _join_router_results(reports: dict[str, VerificationReport]) -> str:
    results = {node: report.router for node, report in reports.items() if report.router != NOT_CONFIGURED}
    if not results:
        return NOT_CONFIGURED
    return "; ".join(f"{node}: {result}" for node, result in results.items() if result != "ok") or "ok"


def collect_host(
    hosts: ConnectedHosts, node: DeployedNode, max_log_bytes: int, further_logs: list[Path]
) -> list[dict[str, str]]:
    """Collect a host's files for the support archive, each with its name and text. Raises CommandFailed."""
    machine = node.machine
    inspection = node.prepare_inspection(hosts.file.text, is_quick=True, is_trial=True)
    return machine.call(collect_node, CollectionRequest(inspection, max_log_bytes, further_logs))
