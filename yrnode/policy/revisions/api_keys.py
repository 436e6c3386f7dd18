"""Decide which API keys a target keeps through a rollback, and compare the sources of the keys on all nodes.

An automatic rollback must not open a group or bring a removed key back. So it leads to a revision with the settings
of the good one and the keys of the failed one, which every node makes from those two (`Revision.take_keys`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState
from yrnode.model.facts import Facts
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import ROUTER
from yrnode.model.message import Message, join_messages
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import RolloutState, join_ids, split_id
from yrnode.model.text import shorten_names

SourceKeys = Mapping[str, Mapping[str, str]]
"""By group and node, the digest of the keys that the sources give."""


def take_failed_keys(target: str, state: RolloutState, revisions: RevisionView) -> RolloutState | None:
    """Return the state after a rollback with the keys of the failed revision. None until that one is loaded."""
    groups = revisions.get_key_digests(state.returned_from) if target == ROUTER else [target]
    if not _has_other_keys(groups, state.revision, state.returned_from, revisions):
        return state
    return _take_keys(state, state.returned_from, revisions)


def follow_kept_keys(state: RolloutState, facts: Facts) -> RolloutState | None:
    """Return the router's state with the keys that all its groups have after a rollback, if it lacks them.

    The rollout has ended before the router's turn, and a proxy sends the ranks the key of its own revision.
    """
    source = _find_kept_keys(state, facts)
    return _take_keys(state, source, facts.revisions) if source else None


def list_revisions_with_kept_keys(states: Iterable[RolloutState], facts: Facts) -> Iterator[str]:
    """Yield the revisions to which a rollback of these states, or `follow_kept_keys`, would lead."""
    revisions = facts.revisions
    for good, new in {(state.good, state.revision) for state in states if state.may_return}:
        if _has_other_keys(revisions.get_key_digests(new), good, new, revisions):
            yield join_ids(good, new)
    if (router := revisions.rollouts.get(ROUTER)) and (source := _find_kept_keys(router, facts)):
        yield join_ids(router.revision, source)


def _has_other_keys(groups: Iterable[str], old: str, new: str, revisions: RevisionView) -> bool:
    """Whether one of the groups has a key in the new revision, and is not known to have it in the old one."""
    before, after = revisions.get_key_digests(old), revisions.get_key_digests(new)
    return any(after.get(name) and before.get(name) != after[name] for name in groups)


def _take_keys(state: RolloutState, source: str, revisions: RevisionView) -> RolloutState | None:
    revision = join_ids(state.revision, source)
    return replace(state, revision=revision, good=revision) if revision in revisions.rendered else None


def _find_kept_keys(router: RolloutState, facts: Facts) -> str:
    """Return a revision of a group that was rolled back, if all groups have its keys and the router has others."""
    revisions = facts.revisions
    groups = facts.router_layout.groups
    assigned = {name: revisions.assigned.get(name, "") for name in groups}
    source = next((revision for revision in assigned.values() if len(split_id(revision)) > 1), "")
    if not source or router.may_return or not _has_other_keys(groups, router.revision, source, revisions):
        return ""
    return "" if any(_has_other_keys([name], own, source, revisions) for name, own in assigned.items()) else source


def collect_source_keys(revisions: RevisionView, cluster: ClusterState, own_node: str) -> SourceKeys:
    """Collect what the sources of the current revision give on the present nodes."""
    reports = {name: node.health.revisions for name, node in cluster.nodes.items()}
    by_node = {name: report.source_keys for name, report in reports.items() if report.current == revisions.current}
    by_group: dict[str, dict[str, str]] = {}
    for node, digests in sorted({**by_node, own_node: revisions.source_keys}.items()):
        for name, digest in digests.items():
            by_group.setdefault(name, {})[node] = digest
    return by_group


def list_changed_keys(revisions: RevisionView, sources: SourceKeys) -> list[str]:
    """List the groups to which the sources of all nodes give the same new keys, so that `apply` would take them."""
    applied = revisions.get_key_digests(revisions.current)
    found = {name: set(by_node.values()) for name, by_node in sources.items() if name in applied}
    return [name for name, digests in found.items() if len(digests) == 1 and digests.isdisjoint(("", applied[name]))]


def find_source_problem(group: str, applied: str, by_node: Mapping[str, str]) -> Cause | None:
    """Return why `apply` cannot take a group's keys from their sources. `applied`: the digest of its present ones."""
    nodes = group_pairs((digest or "none", node) for node, digest in by_node.items())
    restart = Message(
        "for a key in its own environment, restart yrnode", "若密钥来自 yrnode 自身的环境变量，请重启 yrnode"
    )
    if len(nodes) > 1:
        places = join_messages(
            "; ",
            (Message("{0} on {1}", "{1} 上为 {0}", digest, shorten_names(names)) for digest, names in nodes.items()),
        )
        message = Message(
            "the nodes have different API keys for {} ({})", "各节点上 {} 的 API 密钥不一致（{}）", group, places
        )
        return Cause(
            Reason.REFUSED_SETTINGS,
            message,
            Message("give all nodes the same one; {}", "请为所有节点配置相同的密钥；{}", restart),
        )
    if applied and "none" in nodes:
        message = Message(
            "the API key of {} has vanished from its source, so the group keeps the one that it had",
            "{} 的 API 密钥已从其来源中消失，该组沿用原有密钥",
            group,
        )
        to_open = Message(
            "to serve without a key, set unset: [VLLM_API_KEY] in groups.{}",
            "若要不使用密钥，请在 groups.{} 中设置 unset: [VLLM_API_KEY]",
            group,
        )
        return Cause(
            Reason.REFUSED_SETTINGS, message, Message("set it again; {}; {}", "请重新设置；{}；{}", restart, to_open)
        )
    return None


def find_own_problems(revisions: RevisionView, sources: SourceKeys) -> dict[str, Cause]:
    """Return by group the problems of the sources. A node that has the present keys reports none."""
    applied = revisions.get_key_digests(revisions.current)
    odd = (name for name, own in revisions.source_keys.items() if not own or own != applied.get(name))
    problems = {name: find_source_problem(name, applied.get(name, ""), sources[name]) for name in odd}
    return {name: problem for name, problem in problems.items() if problem}
