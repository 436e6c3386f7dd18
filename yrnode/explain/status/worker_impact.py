"""Describe what the ranks of all nodes notice while a cache worker is down."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from yrnode.model.facts import Facts
from yrnode.model.message import Message
from yrnode.model.text import shorten_names
from yrnode.policy.cluster.operator_requests import is_stopped
from yrnode.policy.ranks.cache_users import list_cache_users, list_groups_without_breaker


def list_affected_groups(stopping_groups: Collection[str], facts: Facts) -> list[str]:
    """Return the groups that use the workers, and keep running."""
    names = (name for name in list_cache_users(facts) if name not in stopping_groups)
    return [name for name in names if not is_stopped(name, facts)]


def describe_worker_stop(groups: Sequence[str], nodes: Collection[str], facts: Facts) -> list[str]:
    """Describe what the groups notice while the workers of these nodes are stopped."""
    lacking = list_groups_without_breaker(facts)
    by_effect: dict[str, list[str]] = {}
    for name in groups:
        is_local = not facts.group_layouts[name].node_set.isdisjoint(nodes)
        if name in lacking:
            effect = Message(
                "no circuit breaker, so a failed load may cause wrong responses in a rank without the cache "
                "plug-in, and requests may stall or fail",
                "没有熔断器：未加载缓存插件的 rank 可能因加载失败而给出错误响应，请求也可能停顿或失败",
            )
        else:
            effect = Message(
                "loads in progress may fail; after a pause of seconds, requests are served without the cache",
                "进行中的加载可能失败；停顿数秒后，请求将绕过缓存处理",
            )
        end = (
            Message("is back, which a restart also waits for", "恢复（重启同样要等它恢复）")
            if is_local
            else Message("is back or has left the ring", "恢复或离开哈希环")
        )
        by_effect.setdefault(Message("{} until the worker {}", "{}，直到 worker {}", effect, end), []).append(name)
    return [Message("{}: {}", "{}：{}", shorten_names(names), effect) for effect, names in by_effect.items()]
