"""Warn of groups that will have the same keys for different blocks, because they run without the cache plug-in."""

from __future__ import annotations

from yrnode.policy.revisions.key_collisions import RENAME_MODEL, describe_key_collisions, find_key_collisions
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.spec.cache_breaker import ADD_PLUGIN, allows_cache_plugin
from yrnode.programs.vllm.spec.group_layouts import build_group_layouts

NAME = "block keys"


def check_block_keys(context: PreflightContext) -> list[Finding]:
    remedies = {
        rank.group or "": ADD_PLUGIN if rank.cache_plugin else RENAME_MODEL
        for rank in context.select_specs("rank")
        if not (rank.cache_plugin and allows_cache_plugin(rank.env))
    }
    layouts = build_group_layouts(context.host.cluster) if remedies else {}
    return [
        Finding.warning(NAME, f"group {group} {describe_key_collisions(collisions)}", advice=remedy)
        for group, remedy in remedies.items()
        if (collisions := find_key_collisions(group, layouts))
    ]
