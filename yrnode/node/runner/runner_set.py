"""One runner for each component of this node. Rollouts add and remove components."""

from __future__ import annotations

import asyncio

from yrnode.config.local_node import save_node_name
from yrnode.node import background
from yrnode.node.runner.component_runner import ComponentRunner, RunnerContext
from yrnode.process.process_table import ProcessTable
from yrnode.programs.base.hooks import HookContext
from yrnode.programs.registry import PROGRAMS


class RunnerSet(dict[str, ComponentRunner]):
    """The runners of this node, by component."""

    def __init__(self, context: RunnerContext, hook_context: HookContext) -> None:
        super().__init__()
        self._context = context
        self._hook_context = hook_context
        self._node_state = context.node_state
        self._closing: set[asyncio.Task[None]] = set()
        self.follow_components()

    def follow_components(self) -> None:
        components = self._node_state.components
        for name in self.keys() - components.keys():
            background.run_in_background(self._closing, f"close {name}", self.pop(name).close())
        for name, view in components.items():
            if name not in self:
                hooks = PROGRAMS[view.spec.kind].create_hooks(name, self._hook_context)
                self[name] = ComponentRunner(name, hooks, self._context)
            self[name].update_checks()

    async def save_records(self) -> None:
        """Save what a later daemon needs, to recognize the node and to clean up after its instances."""
        # Read once for all components, because it takes long on a large host.
        table = await asyncio.to_thread(ProcessTable)
        for runner in list(self.values()):
            if runner.instance is not None:
                await runner.instance.record_leftovers(table)
            await runner.hooks.save_state()
        if self._node_state.holds_name:
            await asyncio.to_thread(save_node_name, self._context.owner.state_dir, self._node_state.node_name)

    async def maintain_instances(self) -> None:
        for runner in list(self.values()):
            if runner.instance is not None:
                await runner.hooks.maintain_instance(runner.instance)

    async def resume_after_outages(self, outage_ended: asyncio.Event) -> None:
        while await outage_ended.wait():
            outage_ended.clear()
            for runner in list(self.values()):
                if runner.instance is not None:
                    await runner.hooks.resume_after_outage(runner.instance)

    async def close(self) -> None:
        await asyncio.gather(*self._closing, *(runner.close() for runner in self.values()))
