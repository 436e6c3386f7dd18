"""An instance that starts beside the present one, and replaces it only if it gets ready.

It has its own record until then, so a later daemon adopts the present instance. A successor that never becomes active
accepts no connection. The next daemon ends it, and without one it ends by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.process.adoption import adopt_instance
from yrnode.process.exit import OnExit, ProcessExit
from yrnode.process.instance import Instance
from yrnode.process.instance_record import get_record_path, load_record
from yrnode.process.json_file import UnreadableFile
from yrnode.process.launch import InstanceOwner, launch_instance
from yrnode.process.termination import signal_processes
from yrnode.programs.base.hooks import LifecycleHooks
from yrnode.programs.base.program import UnexpectedExit
from yrnode.programs.specs import explain_exit
from yrnode.util.loop_monitor import get_running_time

POLL_PERIOD_S = 0.05
RECORD_SUFFIX = ".successor"


def end_abandoned_successor(spec: ComponentSpec, owner: InstanceOwner) -> None:
    """Kill the successor of an earlier daemon, if it has not taken over. This uses files, as an adoption does."""
    path = get_record_path(owner.run_dir, spec.name).with_suffix(RECORD_SUFFIX)
    with contextlib.suppress(OSError, UnreadableFile):
        record = load_record(path)
        if instance := record and adopt_instance(spec, record, owner, lambda _: None):
            instance.close()
            signal_processes(instance.list_processes(), signal.SIGKILL)
        path.unlink()


class Successor:
    def __init__(self, spec: ComponentSpec, owner: InstanceOwner, hooks: LifecycleHooks) -> None:
        self.spec = spec
        self.instance: Instance | None = None
        self._owner = owner
        self._hooks = hooks
        self._record_path = get_record_path(owner.run_dir, spec.name)
        self._own_record_path = self._record_path.with_suffix(RECORD_SUFFIX)
        self._exit: ProcessExit | None = None
        self._on_exit: OnExit | None = None

    async def launch(self, generation: int, stdin: int) -> Instance:
        """Start the program. Raises LaunchError."""
        instance, process = await asyncio.to_thread(
            launch_instance,
            self._hooks.complete_spec(self.spec),
            generation,
            self._owner,
            self._handle_exit,
            self._hooks.argument_values,
            stdin=stdin,
            record_path=self._own_record_path,
        )
        self.instance = instance
        instance.watch_launched(process)
        return instance

    def _handle_exit(self, process_exit: ProcessExit) -> None:
        self._exit = process_exit
        if self._on_exit is not None:
            self._on_exit(process_exit)

    async def wait_until(self, instance: Instance, is_done: Callable[[], bool]) -> Cause | None:
        """Wait until the condition holds. Return why the successor has failed before that, if it has."""
        deadline = get_running_time() + self.spec.start_timeout_s
        while self._exit is None and not is_done():
            if get_running_time() >= deadline:
                message = Message(
                    "did not get its keys and ranks within {:g} s",
                    "未在 {:g} 秒内获得密钥和 rank 列表",
                    self.spec.start_timeout_s,
                )
                return Cause(Reason.START_TIMEOUT, message, "", self.spec.name)
            await asyncio.sleep(POLL_PERIOD_S)
        if self._exit is None:
            return None
        lines = await asyncio.to_thread(self._hooks.read_output, self.spec, instance.id)
        return explain_exit(UnexpectedExit(self.spec, self._exit, was_ready=False, lines=lines, pid=instance.pid))

    async def replace_record(self, instance: Instance) -> None:
        """Make it the instance that a later daemon adopts. Raises OSError."""
        await asyncio.wrap_future(instance.save_record(replace(instance.record, ready_at=time.monotonic())))
        await asyncio.to_thread(self._own_record_path.replace, self._record_path)
        instance.record_path = self._record_path

    def report_exit_to(self, on_exit: OnExit) -> None:
        self._on_exit = on_exit
        if self._exit is not None:
            on_exit(self._exit)

    async def discard(self) -> None:
        if self.instance is not None:
            await self.instance.kill()
            self.instance.close()
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._own_record_path.unlink)
