"""Find what a group waits for before it starts: nodes that are not clean, and dependencies that are not ready."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cause import Cause
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupKind, Phase, PhaseReport
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message, add_remark
from yrnode.model.terms import name_state
from yrnode.policy.cluster import protocol, replacements
from yrnode.policy.components import component

_WITHOUT_PROCESS = frozenset({Phase.CLEAN, Phase.STOPPED, Phase.FAILED})


def find_unmet(group: GroupView, facts: Facts) -> Iterator[str]:
    """Describe what the start waits for, one line each."""
    yield from (line for _, line in find_awaited_nodes(group, facts))
    if group.kind is GroupKind.CACHE:
        reports = facts.cluster.phase_reports(group.name)
        phases = {reports[node].phase for node in group.nodes if node in reports}
        if phases <= _WITHOUT_PROCESS and Phase.CLEAN not in phases:
            yield Message("no cache worker is enabled", "没有启用任何缓存 worker")
    else:
        members = facts.list_members(group)
        yield from dict.fromkeys(d for m in members for d in component.find_unready_dependencies(m, facts))
    if not facts.cluster.etcd_data_id:
        yield Message("etcd (data ID not read yet)", "etcd（尚未读取数据 ID）")


def find_unmet_here(group: GroupView, facts: Facts) -> str:
    """Return why this node is not clean, or an empty string."""
    node = facts.node_name
    report = facts.cluster.phase_reports(group.name).get(node)
    return _describe_unclean_node(group, node, report, facts) if node in group.nodes else ""


def find_awaited_nodes(group: GroupView, facts: Facts) -> Iterator[tuple[str, str]]:
    """Return the nodes that the start waits for, each with a description."""
    reports = facts.cluster.phase_reports(group.name)
    for node, version in protocol.find_incompatible_nodes(facts).items():
        yield (
            node,
            Message(
                "{} (protocol version {}, {} here)",
                "{}（协议版本 {}，本节点为 {}）",
                node,
                version,
                facts.protocol_version,
            ),
        )
    for node in group.nodes:
        if line := _describe_unclean_node(group, node, reports.get(node), facts):
            yield node, line
    # Nodes that are no longer in the group may still run an earlier generation.
    present = {*group.nodes, *facts.cluster.fences, *replacements.list_replaced_nodes(group.record, facts)}
    for node in (node for node in group.record.nodes if node not in present):
        if line := _describe_unclean_node(group, node, reports.get(node), facts):
            yield (
                node,
                Message(
                    "{}; it left the group: if it is powered off, run yrnode fence {} --confirm-off",
                    "{}；它已离开该组：若已关机，请执行 yrnode fence {} --confirm-off",
                    line,
                    node,
                ),
            )


def _describe_unclean_node(group: GroupView, node: str, report: PhaseReport | None, facts: Facts) -> str:
    """Return why the node is not clean for the group's generation, or an empty string."""
    if report is None:
        # A fenced node has no worker to wait for. A missing rank is still needed.
        is_fenced = group.kind is GroupKind.CACHE and node in facts.cluster.fences
        return "" if is_fenced else Message("{} (absent)", "{}（离线）", node)
    if (report.generation, report.revision) != (group.record.generation, group.record.rollout.revision):
        return Message(
            "{} (has not reported for generation {})", "{}（尚未上报第 {} 代的状态）", node, group.record.generation
        )
    if group.kind is GroupKind.CACHE and report.phase in _WITHOUT_PROCESS:
        return ""
    if report.phase is Phase.STOPPING and report.detail:
        # Nothing runs there any more. The detail is what the node waits for.
        return add_remark(node, report.detail)
    if report.phase is not Phase.CLEAN:
        return Message(
            "{} ({}{})",
            "{}（{}{}）",
            node,
            name_state(report.phase),
            report.detail and Message(": {}", "：{}", report.detail),
        )
    return ""


def find_blocker(group: GroupView, facts: Facts) -> Cause | None:
    """Return what prevents the start of a member on this node until an operator removes it."""
    for member in facts.list_members(group) if group.kind is GroupKind.SERVING else ():
        if member.state is ComponentState.CLEANING and member.cleanup_blocker is not None:
            return replace(member.cleanup_blocker, component=member.name)
    return None
