"""One runner for each component of this node. Rollouts add and remove components."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from yrnode.node import background
from yrnode.node.runner.component_runner import ComponentRunner
from yrnode.node.state import NodeState


class RunnerSet(dict[str, ComponentRunner]):
    """By component."""

    def __init__(self, node_state: NodeState, create_runner: Callable[[str], ComponentRunner]) -> None:
        super().__init__()
        self._node_state = node_state
        self._create_runner = create_runner
        self._closing: set[asyncio.Task[None]] = set()
        self.follow_components()

    def follow_components(self) -> None:
        components = self._node_state.components
        for name in self.keys() - components.keys():
            background.run_in_background(self._closing, f"close {name}", self.pop(name).close())
        for name in components:
            if name not in self:
                self[name] = self._create_runner(name)
            self[name].update_checks()

    async def close(self) -> None:
        await asyncio.gather(*self._closing, *(runner.close() for runner in self.values()))
