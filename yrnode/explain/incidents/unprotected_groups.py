"""Report the groups whose running ranks lack a protection against wrong responses, or against strangers."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.message import Message, join_messages
from yrnode.model.protection import MissingProtections, Protection
from yrnode.model.snapshot import Snapshot
from yrnode.policy.revisions.key_collisions import describe_key_collisions, find_key_collisions


def detect_unprotected_groups(snapshot: Snapshot) -> dict[str, Cause]:
    """Return each problem once for a group, because its ranks have started together with the same settings."""
    found: dict[str, Cause] = {}
    for rank in snapshot.components.values():
        if rank.state not in PAST_STARTUP:
            continue
        if rank.missing_protections:
            found.setdefault(rank.restart_unit, _explain_missing(rank, rank.missing_protections, snapshot))
        if rank.has_failed("plugins"):
            cause = Cause(
                Reason.UNPROTECTED,
                Message("runs without yrnode's plug-ins", "未加载 yrnode 的插件"),
                rank.get_result("plugins").detail,
                rank.name,
            )
            found.setdefault(rank.restart_unit, cause)
        keys = rank.checks.get("keys")
        if keys and keys.failing and not keys.last_result.measurements.get("timed_out"):
            cause = Cause(
                Reason.UNPROTECTED,
                Message("does not enforce its API keys", "未校验 API 密钥"),
                keys.last_result.detail,
                rank.name,
            )
            found.setdefault(f"keys of {rank.restart_unit}", cause)
    return found


def _explain_missing(rank: ComponentView, missing: MissingProtections, snapshot: Snapshot) -> Cause:
    group = rank.restart_unit
    message = Message(
        "runs without {}",
        "缺少防护：{}",
        join_messages(Message(" and ", "、"), (protection.value for protection in missing.protections)),
    )
    if missing.is_adopted:
        advice = Message(
            "it was started before an upgrade; run: yrnode restart {}",
            "它在升级前启动；请执行：yrnode restart {}",
            group,
        )
    else:
        advice = Message(
            "vLLM has not loaded yrnode's plug-in; for the cause: yrnode logs {}",
            "vLLM 未加载 yrnode 的插件；查看原因：yrnode logs {}",
            rank.name,
        )
    lacks_keys = Protection.OWN_KEYS in missing.protections and group in snapshot.group_layouts
    if lacks_keys and (collisions := find_key_collisions(group, snapshot.group_layouts)):
        return Cause(
            Reason.KEY_COLLISION,
            Message("{}, and {}", "{}，且{}", message, describe_key_collisions(collisions)),
            advice,
            rank.name,
        )
    return Cause(Reason.UNPROTECTED, message, advice, rank.name)
