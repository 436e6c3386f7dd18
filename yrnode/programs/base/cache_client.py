"""The hooks of a component that gets the access keys of the cache."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.policy.components import cache_keys
from yrnode.programs.base.hooks import LifecycleHooks, StartCondition

_POLL_PERIOD_S = 0.25


class CacheClientHooks(LifecycleHooks):
    """Adds the keys at each start, so that they are in no revision and in no rendered command."""

    def list_start_conditions(self) -> Sequence[StartCondition]:
        return [StartCondition(self._find_missing_keys, _POLL_PERIOD_S), *super().list_start_conditions()]

    async def _find_missing_keys(self) -> Cause | None:
        """Wait for the cluster's keys, also while this node's copy differs from that in etcd."""
        state = self._context.node_state
        if not cache_keys.uses_cache(self._view.spec) or not cache_keys.needs_cluster_keys(state.components):
            return None
        if state.cache_keys is not None and state.cluster.cache_keys in (None, state.cache_keys):
            return None
        return Cause(
            Reason.START,
            Message("waiting for the access keys of the cache from etcd", "正在等待从 etcd 获取缓存的访问密钥"),
            "",
            self._name,
        )

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        return replace(spec, env={**spec.env, **self._choose_key_variables()})

    def _choose_key_variables(self) -> dict[str, str]:
        state = self._context.node_state
        return cache_keys.choose_key_variables(self._view.spec, state.components, state.cache_keys)
