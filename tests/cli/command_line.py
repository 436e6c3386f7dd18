"""Run `yrnode` commands: in a thread of this process, or as processes of their own."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Any

from tests.api.fake_node_handle import R0, snapshot, view
from tests.support.commands import call_yrnode
from tests.support.waiting import scale
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import KnownNames
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.incident import Incident, NodeTime
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.snapshot import Snapshot

KILLED = Cause(Reason.EXITED, "was killed by SIGKILL", "\x1b[31mwait status 9")
"""Its detail has an escape sequence, which must not reach a terminal."""
_EXITED = Cause(Reason.EXITED, "exited with code 1", "ValueError: no block", "rank/serve/1", "n1")
INCIDENT = Incident("serve/2", NodeTime("n0", 5000.0), (_EXITED,))


def create_restarting_snapshot() -> Snapshot:
    """The rank of n0 has just started, 12 s after that of n1 exited."""
    rank = view(R0, Tier.ENGINE, ComponentState.STARTING, since=1000.0, generation=2)
    record = GroupRecord(2, GroupState.RUNNING, _EXITED, incident=INCIDENT)
    names = KnownNames(component_nodes={R0: ("n0",), "rank/serve/1": ("n1",)})
    return snapshot(
        rank, record=record, names=names, cluster_nodes=("n0", "n1"), converted_times={INCIDENT.began_at: 988.0}
    )


async def run_command(*args: object) -> tuple[int, str, str]:
    """Exit code, stdout and stderr, without the time that an interpreter takes to start."""
    done = await asyncio.wait_for(asyncio.to_thread(call_yrnode, *args), scale(30))
    return done.returncode, done.stdout, done.stderr


def _reset_signals() -> None:
    """Background jobs ignore Ctrl-C, and nohup ignores SIGHUP. Their children would inherit this."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


async def start_process(*args: object, **options: Any) -> asyncio.subprocess.Process:
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    pipes["preexec_fn"] = _reset_signals
    return await asyncio.create_subprocess_exec(sys.executable, "-m", "yrnode.cli.main", *map(str, args), **pipes)


async def run_process(*args: object, **options: Any) -> tuple[int | None, str, str]:
    process = await start_process(*args, **options)
    out, err = await asyncio.wait_for(process.communicate(), scale(60))
    return process.returncode, out.decode(), err.decode()


@contextlib.asynccontextmanager
async def follow_process(*args: object, **options: Any) -> AsyncIterator[asyncio.subprocess.Process]:
    """A command that runs until the end of the block."""
    process = await start_process(*args, **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def read_line(process: asyncio.subprocess.Process) -> str:
    assert process.stdout is not None
    return (await asyncio.wait_for(process.stdout.readline(), scale(30))).decode().rstrip("\n")
