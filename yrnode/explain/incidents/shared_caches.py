"""Report the groups in which several API keys may use one prefix cache."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_params import KeyParams
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.policy.ranks.shared_caches import find_sharing_ranks


def detect_shared_caches(snapshot: Snapshot) -> dict[str, Cause]:
    return {
        group: _explain_sharing(group, rank)
        for group, rank in find_sharing_ranks(snapshot).items()
        if _has_several_keys(rank, snapshot)
    }


def _has_several_keys(rank: ComponentView, snapshot: Snapshot) -> bool:
    return len(rank.spec.get_params("keys", KeyParams).get("keys", ())) > 1


def _explain_sharing(group: str, rank: ComponentView) -> Cause:
    remedy = f"it was started before an upgrade, or vLLM has not loaded yrnode's plug-in; run: yrnode restart {group}"
    return Cause(Reason.SHARED_CACHE, "may let API keys share its prefix cache", remedy, rank.name)
