"""Report the groups in which several API keys may use one prefix cache."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_params import KeyParams
from yrnode.model.facts import ComponentView
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.policy.ranks.shared_caches import find_sharing_ranks

_MESSAGE = Message("may let API keys share a prefix cache", "可能让不同的 API 密钥共用前缀缓存")


def detect_shared_caches(snapshot: Snapshot) -> dict[str, Cause]:
    return {
        group: _explain_rank(group, rank)
        for group, rank in find_sharing_ranks(snapshot).items()
        if _has_several_keys(rank, snapshot)
    }


def _has_several_keys(rank: ComponentView, snapshot: Snapshot) -> bool:
    if len(rank.spec.get_params("keys", KeyParams).get("keys", ())) > 1:
        return True
    router = snapshot.router_layout
    if rank.restart_unit not in router.groups:
        return False
    # Prefill also gets the clients of decode's keys.
    client_keys = snapshot.revisions.of_router.api_keys if snapshot.revisions.of_router else {}
    if rank.restart_unit not in router.decode and any(len(client_keys.get(name, ())) > 1 for name in router.decode):
        return True
    return any(not key.is_revoked for key in snapshot.cluster.named_keys.values())


def _explain_rank(group: str, rank: ComponentView) -> Cause:
    advice = Message(
        "it was started before an upgrade, or vLLM has not loaded yrnode's plug-in; run: yrnode restart {}",
        "它在升级前启动，或 vLLM 未加载 yrnode 的插件；请执行：yrnode restart {}",
        group,
    )
    return Cause(Reason.SHARED_CACHE, _MESSAGE, advice, rank.name)
