"""The real coordination of one node, over a real etcd, with a rank that has no process.

`python -m tests.support.agent URL DIR STOP_S NAMES OWN [probes]` runs the nodes OWN of NAMES, both separated by
commas, in one process. It prints `NODE OPERATION SECONDS GENERATION STATE` for each operation, and reads `restart
NODE` from stdin. With `probes`, each node also monitors etcd as the daemon does. See `build_command`.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import signal
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from tests.support.node_state import create_node_state
from yrnode.explain.incidents.node_health import build_health
from yrnode.model.action import Action, ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import ok
from yrnode.model.cluster import NodeRegistration
from yrnode.model.group import GroupRecord
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentOperation, ComponentState, Tier
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.node.background import cancel_tasks, start_periodic_task
from yrnode.node.coordination.cluster_sync import ClusterSync
from yrnode.node.coordination.etcd_monitor import ALARM_PERIOD_S, EtcdMonitor
from yrnode.node.coordination.group_coordinator import GroupCoordinator
from yrnode.node.coordination.node_registrar import NodeRegistrar
from yrnode.node.daemon.supervisor import MIN_PAUSE_S
from yrnode.node.decisions import decide_actions
from yrnode.node.persisted_state import PersistedState
from yrnode.node.warning_events import WarningEvents
from yrnode.store import codec
from yrnode.store.datasystem import DatasystemKeys
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import Put, absent
from yrnode.telemetry.events import EventLog
from yrnode.util.timing import run_with_timeout

GROUP = "serve"
GATE = CheckSpec("gate", period_s=1.0, timeout_s=1.0, gate=True, runs_when_ready=False)


class CoordinationAgent:
    """`at[operation]`: when its rank last began an operation, monotonic seconds. `stop_s`: the duration of a stop."""

    def __init__(self, name: str, names: tuple[str, ...], url: str, directory: Path, stop_s: float = 0.0) -> None:
        self.name, self._stop_s = name, stop_s
        own = directory / name
        rank = ComponentSpec(
            f"rank/{GROUP}/{name}", "rank", Tier.ENGINE, (), {}, own, own, group=GROUP, checks=(GATE,)
        )
        self.rank = rank.name
        self._registration = NodeRegistration(uuid.uuid4().hex, str(own), hostname=directory.name)
        self.state = create_node_state([rank], time.monotonic(), name, {GROUP: GroupLayout(names)})
        self.state.etcd_available = True
        self.persisted_state, self.events = PersistedState(own), EventLog(own / "events.jsonl")
        self.store, self.keys = Store(HttpTransport((url,), timeout_s=2.0)), ClusterKeys("agents")
        self.at: dict[ComponentOperation, float] = {}
        self.on_operation: Callable[[ComponentOperation, float], None] = lambda operation, at: None
        self._instances = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, *, probes: bool = False) -> None:
        store, state, keys = self.store, self.state, self.keys
        await store.txn([absent(keys.etcd_data_id)], [Put(keys.etcd_data_id, b"uuid")])
        self.registrar = NodeRegistrar(store, state, self.events, keys, self._registration)
        self.cluster_sync = ClusterSync(
            store,
            state,
            self.persisted_state,
            self.events,
            self.registrar,
            keys,
            DatasystemKeys(),
            dict,
        )
        self.groups = GroupCoordinator(
            state, self.persisted_state, self.events, WarningEvents(self.events), self.cluster_sync, self.registrar
        )
        self._tasks.append(asyncio.create_task(self._run()))
        if probes:
            monitor = EtcdMonitor(store, keys.etcd_data_id, lambda: "etcdctl", state, self.events)
            alarms = start_periodic_task("alarms", monitor.check_alarms, ALARM_PERIOD_S)
            self._tasks += [asyncio.create_task(monitor.run()), alarms]

    async def _run(self) -> None:
        """The supervisor's loop, without its other parts."""
        while True:
            now = time.monotonic()
            self.cluster_sync.update_sync_status(now)
            snapshot = self.observe_state(now)
            completed = [self._perform_action(action, now) for action in decide_actions(snapshot)]
            self.registrar.publish_health(build_health(snapshot), now)
            await asyncio.sleep(MIN_PAUSE_S)
            if not any(completed):
                with contextlib.suppress(asyncio.TimeoutError):
                    await run_with_timeout(self.state.wake.wait(), 1.0)
                    self.state.wake.clear()

    def observe_state(self, now: float) -> Snapshot:
        return self.state.create_snapshot(now, random.random())

    def _perform_action(self, action: Action, now: float) -> bool:
        if not isinstance(action, ComponentAction):
            return self.groups.perform_action(action, now)
        operation = action.operation
        if operation is ComponentOperation.START and not self.groups.record_start(GROUP):
            return False
        self.state.apply_action(action, now)
        self.at[operation] = time.monotonic()
        self.on_operation(operation, self.at[operation])
        match operation:
            case ComponentOperation.CLEAN:
                self.state.record_cleanup(self.rank, None)
            case ComponentOperation.START:
                self._instances += 1
                instance = f"p{self._instances}"
                self.state.record_launch(self.rank, instance, self._instances, 0)
                for gate in self.state.components[self.rank].spec.gates:
                    self.state.record_result(self.rank, instance, gate.name, ok("fine"), now)
            case ComponentOperation.STOP if self._stop_s:
                asyncio.get_running_loop().call_later(self._stop_s, self._finish_stop)
            case ComponentOperation.STOP:
                self._finish_stop()
        return True

    def _finish_stop(self) -> None:
        self.state.record_full_stop(self.rank)
        self.state.wake.set()

    @property
    def generation(self) -> tuple[int, str]:
        """The group's generation and state, as this node has saved them."""
        record = self.state.groups[GROUP].record
        return record.generation, record.state.value

    @property
    def ready(self) -> bool:
        return self.state.components[self.rank].state is ComponentState.READY

    def restart(self) -> None:
        """What an operator's request for a restart does."""
        self.state.request_group_restart(GROUP, Cause(Reason.OPERATOR, "restart requested"))
        self.state.wake.set()

    async def read_record(self) -> GroupRecord:
        """The group's record in etcd."""
        kv = await self.store.get(self.keys.record(GROUP))
        assert kv is not None
        return codec.decode_as(GroupRecord, kv.value)

    async def write_record(self, record: GroupRecord) -> int:
        """Write a record as another node would. Return the revision."""
        return await self.store.put(self.keys.record(GROUP), codec.encode(record))

    async def close(self, *, crash: bool = False) -> None:
        """With `crash`, its lease expires instead of being revoked."""
        await cancel_tasks(*self._tasks)
        await self.cluster_sync.close()
        await self.registrar.close(revoke=not crash)
        await self.store.close()


def build_command(
    url: str, directory: Path, stop_s: float, names: Sequence[str], own: Sequence[str], *, probes: bool = False
) -> tuple[str, ...]:
    """The command that runs the agents `own` of `names` in one process, from the project's directory."""
    arguments = (url, str(directory), str(stop_s), ",".join(names), ",".join(own), *(["probes"] if probes else []))
    return (sys.executable, "-m", "tests.support.agent", *arguments)


class AgentProcess:
    """An agent in a process of its own, with the same attributes. All processes of a host have the same clock."""

    def __init__(self, name: str, names: tuple[str, ...], url: str, directory: Path) -> None:
        self.name = name
        self.at: dict[ComponentOperation, float] = {}
        self.generation = (0, "")
        self._argv = build_command(url, directory, 0.0, names, (name,))

    async def start(self) -> None:
        pipe = asyncio.subprocess.PIPE
        self._process = await asyncio.create_subprocess_exec(*self._argv, stdin=pipe, stdout=pipe)
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            _, operation, at, generation, state = line.decode().split()
            self.at[ComponentOperation(operation)] = float(at)
            self.generation = (int(generation), state)

    @property
    def ready(self) -> bool:
        return bool(self.at) and max(self.at, key=lambda m: self.at[m]) is ComponentOperation.MARK_READY

    def restart(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"restart {self.name}\n".encode())

    def kill(self) -> None:
        """SIGKILL: its lease expires."""
        self._process.kill()

    async def close(self) -> None:
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGTERM)
            try:
                await run_with_timeout(self._process.wait(), 10.0)
            except (TimeoutError, asyncio.TimeoutError):
                self._process.kill()
                await self._process.wait()
        await self._reading


async def _main(
    url: str, directory: Path, stop_s: float, names: tuple[str, ...], own: list[str], probes: bool
) -> None:
    agents = {name: CoordinationAgent(name, names, url, directory, stop_s) for name in own}
    ended, loop = asyncio.Event(), asyncio.get_running_loop()

    def print_operation(agent: CoordinationAgent, operation: ComponentOperation, at: float) -> None:
        print(agent.name, operation.value, at, *agent.generation, flush=True)

    def read_request() -> None:
        line = sys.stdin.readline()
        if line:
            agents[line.split()[1]].restart()
        else:
            ended.set()

    loop.add_signal_handler(signal.SIGTERM, ended.set)
    loop.add_reader(sys.stdin.fileno(), read_request)
    for agent in agents.values():
        agent.on_operation = partial(print_operation, agent)
        await agent.start(probes=probes)
    # as in the daemon
    gc.collect()
    gc.freeze()
    await ended.wait()
    loop.remove_reader(sys.stdin.fileno())
    await asyncio.gather(*(agent.close() for agent in agents.values()))


if __name__ == "__main__":
    _url, _directory, _stop_s, _names, _own, *_probes = sys.argv[1:]
    asyncio.run(
        _main(_url, Path(_directory), float(_stop_s), tuple(_names.split(",")), _own.split(","), bool(_probes))
    )
