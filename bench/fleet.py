"""`python -m bench.fleet DIR URL COUNT`: run the reconcile loop with `COUNT` children that do nothing.

It prints each operation: component, operation, monotonic seconds. As in a drill, the exits do not count as failures.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

from bench import idle_children
from yrnode.model.action import ComponentAction
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.rendered import RenderedRevision
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.node.daemon.composition import build_node
from yrnode.node.revisions.rendering import LoadedRevision, Renderer, render_layouts
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.programs.known_secrets import KnownSecrets

# With a short period, because each measurement waits until the child is ready.
CHECK = CheckSpec("process", period_s=1.0, timeout_s=1.0, gate=True, host_only=True, gate_period_s=0.05)
FILE = """
cluster: fleet
nodes: {{n0: {{address: 127.0.0.1}}}}
etcd: {{external: ["{url}"]}}
groups: {{serve: {{ranks: {{n0: 1}}, port: 1025, model: demo}}}}
state_dir: ./state
run_dir: ./run
log_dir: ./log
"""


class ChildSpec(ComponentSpec):
    """A target that no program describes would be a group."""

    rollout_target = ROUTER


def specs(where: Path, count: int) -> list[ComponentSpec]:
    env = {"PATH": os.defpath, "BIRTHS": str(where / "births")}
    return [
        ChildSpec(
            name, "router", Tier.ROUTER, idle_children.argv(name), env, where / "state" / name, where / "log" / name,
            checks=(CHECK,),
        )
        for name in (f"c{i}" for i in range(count))
    ]  # fmt: skip


async def main(where: Path, url: str, count: int) -> None:
    config = where / "cluster.yaml"
    config.write_text(FILE.format(url=url))

    class FleetRenderer(Renderer):
        def render_revision(self, loaded: LoadedRevision, current: LoadedRevision, *_: object) -> RenderedRevision:
            return replace(render_layouts(loaded, current), specs=tuple(specs(where, count)), layouts={})

    local = find_local_config(str(config), "n0")
    local = replace(local, renderer=FleetRenderer(**vars(local.renderer)))
    library = create_library(local, load_revisions(local), KnownSecrets())
    async with AsyncExitStack() as stack:
        supervisor = build_node(
            local.cluster, library, "bench", stack, restart_daemon=lambda: False, write_notification=lambda *_: ""
        ).supervisor
        print("up", flush=True)
        operate_component = supervisor._operate_component

        def operate(action: ComponentAction, now: float) -> bool:
            done = operate_component(action, now)
            if done:
                print(action.name, action.operation.value, time.monotonic(), flush=True)
            supervisor.node_state.mark_fault_injected(action.name)
            return done

        supervisor._operate_component = operate  # type: ignore[method-assign]
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, supervisor.shut_down)
        # As in the daemon.
        gc.collect()
        gc.freeze()
        await supervisor.run()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
