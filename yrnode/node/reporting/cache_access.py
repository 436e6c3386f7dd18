"""Report a worker that has not got its access keys, and a client that runs with other keys than its worker."""

from __future__ import annotations

from yrnode.model.cache_keys import CacheKeys, find_cache_keys
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import PAST_STARTUP, Tier
from yrnode.model.message import Message
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.policy.components.cache_keys import choose_keys, find_worker
from yrnode.programs.datasystem.access_keys import WITHOUT_KEYS, has_key_flags
from yrnode.programs.known_secrets import read_environment
from yrnode.telemetry.events import EventLog
from yrnode.util.threads import Lane

PERIOD_S = 2.0


class CacheAccessWatch:
    """Reads each process once, and again when the keys change."""

    def __init__(self, state: NodeState, events: EventLog) -> None:
        self._state = state
        self._events = events
        self._lane = Lane()
        self._observed: dict[tuple[str, int], CacheKeys] = {}

    def is_needed(self) -> bool:
        return self._list_expected_keys() != self._observed

    def _list_expected_keys(self) -> dict[tuple[str, int], CacheKeys]:
        """Return the keys by the name and the PID of each running component that needs some."""
        components = self._state.components
        worker = find_worker(components)
        return {
            (name, view.pid): keys
            for name, view in components.items()
            if view.pid and view.state in PAST_STARTUP
            if (keys := choose_keys(view.spec, worker, self._state.cache_keys))
        }

    async def observe(self) -> None:
        expected = self._list_expected_keys()
        views = [(self._state.components[name], pid, keys) for (name, pid), keys in expected.items()]
        causes = await self._lane.run(lambda: [_find_problem(*each) for each in views]) if views else []
        self._observed = expected
        report_problems(self._state, self._events, "cache keys", {c.component: c for c in causes if c is not None})


def _find_problem(view: ComponentView, pid: int, expected: CacheKeys) -> Cause | None:
    if view.spec.tier is Tier.CACHE:
        return (
            None
            if has_key_flags(pid)
            else Cause(Reason.CACHE_KEYS, Message("accepts every client", "接受任何客户端"), WITHOUT_KEYS, view.name)
        )
    # A process may overwrite its environment, so missing keys show nothing.
    if find_cache_keys(read_environment(pid)) in (None, expected):
        return None
    detail = Message("the keys have changed since its start", "密钥在其启动后已变更")
    return Cause(
        Reason.CACHE_KEYS,
        Message("cannot use the cache, because the worker rejects its keys", "无法使用缓存：worker 拒绝了它的密钥"),
        detail,
        view.name,
    )
