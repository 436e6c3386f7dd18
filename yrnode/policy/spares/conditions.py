"""What every replacement needs, by a command or automatic: a usable spare, and roles that can move."""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.action import WriteReplacements
from yrnode.model.conditions import Condition, KeyUnchanged, NoLaterRequest
from yrnode.model.facts import Facts
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.replacement import REPLACEMENTS, Replacement
from yrnode.model.revision import get_number, name_revision
from yrnode.policy.cluster import operator_requests, replacements, writes
from yrnode.policy.cluster.node_groups import get_node_groups
from yrnode.policy.revisions.current import choose_current, find_change_blocker, list_component_rollouts

MAX_HISTORY = 200
"""Beyond this number, the oldest replacement is dropped."""


def list_groups(node: str, facts: Facts) -> list[str]:
    """Return the serving groups that have ranks on the node."""
    return [name for name in get_node_groups(node, facts) if not facts.group_layouts[name].is_cache]


def list_components(node: str, facts: Facts) -> list[str]:
    return [name for name, nodes in facts.names.component_nodes.items() if node in nodes]


def find_cluster_obstacle(facts: Facts) -> str:
    """Return why no node can be replaced now, or an empty string."""
    revisions = facts.revisions
    if blocker := find_change_blocker(facts):
        return blocker
    is_current = not revisions.is_provisional and choose_current(facts) == revisions.current
    if not is_current or not replacements.is_agreed(facts):
        return "this node is still reading a change; retry in a few seconds"
    history = revisions.replacements.history
    if len(history) >= MAX_HISTORY and any(history[0] in each.replacements for each in revisions.rendered.values()):
        return Message(
            "{} replacements are in effect; list the current nodes in the file, and roll it out",
            "已有 {} 条替换记录生效；请在文件中列出当前节点并上线",
            MAX_HISTORY,
        )
    return ""


def find_spare_obstacle(spare: str, facts: Facts, *, ignores_check: bool = False) -> str:
    """Return why the spare cannot get roles now, or an empty string."""
    revisions = facts.revisions
    node = facts.cluster.nodes.get(spare)
    if not facts.cluster_synced:
        return Message("no node is replaced while etcd is unreachable", "etcd 不可达期间不替换节点")
    if node is None:
        return Message("it is absent", "该节点离线")
    report = node.health.revisions
    if roles := [*list_groups(spare, facts), *report.components]:
        return Message("it runs {} until that is rolled out", "在上线之前仍运行 {}", roles[0])
    if not report.current or report.replacements != revisions.replacements.count:
        return Message("it is still starting, or stopping its components", "仍在启动或停止其组件")
    if problem := revisions.describe_wrong_image(report.image):
        return Message("it {}; run yrnode deploy", "该节点{}；请运行 yrnode deploy", problem)
    check = revisions.check if spare == facts.node_name else report.check
    if check.revision == revisions.current and check.problem and (check.is_unusable or not ignores_check):
        return Message("it rejects {}: {}", "{} 未通过其校验：{}", name_revision(check.revision), check.problem)
    return ""


def find_node_obstacle(old: str, facts: Facts) -> str:
    """Return why the roles of the node cannot move now, or an empty string."""
    targets = (operator_requests.ALL_TARGETS, *list_groups(old, facts), *list_components(old, facts))
    if paused := next((name for name in targets if operator_requests.is_paused(name, facts)), ""):
        return Message("{} is paused", "{} 已暂停", paused)
    members = facts.names.component_nodes.get(ETCD_COMPONENT, ())
    if members == (old,):
        return Message(
            "it has the only etcd member; list three nodes in etcd.nodes first",
            "唯一的 etcd 成员在该节点上；请先在 etcd.nodes 中列出三个节点",
        )
    if old in members and old in facts.cluster.nodes:
        reports = list_component_rollouts(ETCD_COMPONENT, facts)
        ready = [node for node, report in reports.items() if node != old and report.state is ComponentState.READY]
        if 2 * len(ready) <= len(members):
            return Message("etcd would have no quorum without its member", "缺少其成员后 etcd 将达不到法定人数")
    return ""


def write_replacement(old: str, new: str, requested_by: str, facts: Facts) -> WriteReplacements:
    """Build the write that replaces a node.

    It fails if an operator has made a request meanwhile, or if an absent node has returned.
    """
    revisions = facts.revisions
    own = revisions.replacements
    machine = revisions.spares.machines[new]
    at = facts.to_node_time(facts.now)
    step = Replacement(own.count + 1, old, new, get_number(revisions.current), machine, at, requested_by)
    conditions: list[Condition] = [
        writes.require_replacements(facts.cluster),
        NoLaterRequest(facts.cluster.store_version),
    ]
    if old not in facts.cluster.nodes:
        conditions.append(KeyUnchanged("node", old, 0))
    history = (*own.history, step)[-MAX_HISTORY:]
    return WriteReplacements(REPLACEMENTS, replace(own, history=history), tuple(conditions))
