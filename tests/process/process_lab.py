"""Starts real components and other processes for tests, and ends them all afterwards."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

from tests.support.waiting import until
from yrnode.model.cause import Cause
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.process import instance_token, process_table
from yrnode.process.cleanup.component_cleanup import clean_up_component
from yrnode.process.exit import ProcessExit
from yrnode.process.instance import Instance
from yrnode.process.launch import InstanceOwner, launch_instance
from yrnode.process.process_table import InstanceMarks

NAME = "test/n0"
PATH = {"PATH": os.defpath}
HOLD_PORT = """
import socket, sys, time
s = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("up", flush=True)
time.sleep(60)
"""


def read_pid(path: Path) -> int:
    """The pid that a process has written to a file, 0 before."""
    with contextlib.suppress(OSError, ValueError):
        text = path.read_text()
        return int(text) if text.endswith("\n") else 0
    return 0


def marks_of(state_dir: Path, mark: str) -> dict[str, str]:
    """The environment that proves that a process belongs to this instance."""
    return InstanceMarks(mark, str(state_dir), instance_token.make_token(state_dir, mark)).to_environment()


def state_of(pid: int) -> str:
    """The kernel's letter for the state, empty if there is no such process."""
    process = process_table.read_process(pid)
    return process.state if process else ""


def gone(pid: int) -> bool:
    return state_of(pid) in ("", "Z", "X")


def launch_and_watch(*arguments: Any) -> Instance:
    instance, process = launch_instance(*arguments)
    instance.watch_launched(process)
    return instance


class ProcessLab:
    """Starts components with the state directory `home`, and collects their exits."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.owner = InstanceOwner(NAME, home, home / "run")
        self.instances: list[Instance] = []
        self.pids: list[int] = []
        self.exits: list[ProcessExit] = []

    def spec(self, script: str, name: str = "worker", **fields: Any) -> ComponentSpec:
        """A component that runs a shell script. `fields` replace those of the spec."""
        argv = fields.pop("argv", ("/bin/sh", "-c", script))
        env = {**PATH, "PYTHON": sys.executable, **fields.pop("env", {})}
        working_dir = fields.pop("working_dir", self.home / name.replace("/", "-"))
        log_file = fields.pop("log_file", self.home / "log" / f"{name}.log")
        return ComponentSpec(name, "worker", Tier.CACHE, argv, env, working_dir, log_file, **fields)

    def start(self, script: str, name: str = "worker", generation: int = 1, **fields: Any) -> Instance:
        spec = self.spec(script, name, **fields)
        instance = launch_and_watch(spec, generation, self.owner, self.exits.append, {})
        self.instances.append(instance)
        return instance

    async def start_until_up(self, script: str, **fields: Any) -> Instance:
        """Start a script, and wait until it has created the file `up`."""
        instance = self.start(script, **fields)
        await until((instance.spec.working_dir / "up").exists)
        return instance

    def kill_later(self, pid: int) -> int:
        """Kill this process after the test."""
        self.pids.append(pid)
        return pid

    async def wait_for_pid(self, file: str) -> int:
        """The pid that the worker's script writes to this file. That process is killed after the test."""
        return self.kill_later(await until(lambda: read_pid(self.home / "worker" / file)))

    async def wait_for_exits(self) -> list[ProcessExit]:
        return await until(lambda: self.exits)

    async def close(self) -> None:
        for instance in self.instances:
            self.pids += [p.pid for p in instance.list_processes()]
            instance.close()
        for pid in self.pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in [*self.pids, *(i.launcher_watcher.process.pid for i in self.instances if i.launcher_watcher)]:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


async def clean_up(spec: ComponentSpec, owner: InstanceOwner, components: Collection[str] = ()) -> Cause | None:
    """Remove the leftovers of a component without counting them."""
    return await clean_up_component(spec, owner, components, lambda kind, count: None)
