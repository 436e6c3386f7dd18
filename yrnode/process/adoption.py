"""Adopt the components that an earlier yrnode started, and that kept running while yrnode was restarted.

Example: component `worker` runs as process 4711, and `run_dir/worker.json` contains

    "boot_id": "5f0c…", "state_dir": "/var/lib/yrnode",
    "mark": "prod/n0/worker/3f2a91c4", "token": "7.2.9d41c0…",
    "main": {"pid": 4711, "start_ticks": 90125}

The new yrnode adopts the process if all of this is true:

1. The record is of the present boot and of this state directory.
2. Process 4711 started at tick 90125. Otherwise it is another process with a reused pid.
3. Its environment contains the mark, the state directory and the token (see `instance_token`). Some programs
   overwrite their environment with a title. Such a process has to lead its session, work in the component's directory
   (unless it is a service) and write to the component's log.

Otherwise the process is foreign: neither it nor its session gets a signal, and the component counts as exited.
"""

from __future__ import annotations

import os
from dataclasses import replace

from yrnode.model.spec import ComponentSpec
from yrnode.process import instance_token, ownership, process_table
from yrnode.process.exit import OnExit
from yrnode.process.instance import Instance
from yrnode.process.instance_record import InstanceRecord, ProcessId, get_record_path
from yrnode.process.launch import InstanceOwner, create_record
from yrnode.process.process_table import ProcessInfo

_EXITED = ProcessInfo(os.getpid(), comm="", state="X", ppid=0, session_id=0, start_ticks=-1)
"""Stands for a process that has exited: its ExitWatcher reports the exit at once."""


def adopt_instance(
    spec: ComponentSpec, record: InstanceRecord, owner: InstanceOwner, on_exit: OnExit
) -> Instance | None:
    """Watch a recorded instance. None if the record is not valid here, or if its program was never started.

    If the main process has exited meanwhile, `on_exit` is called at once.
    """
    if record.boot_id != process_table.read_boot_id() or record.state_dir != str(owner.state_dir):
        return None
    instance = Instance(spec, record, get_record_path(owner.run_dir, spec.name), on_exit)
    if record.launcher is None:
        return _adopt_unrecorded_process(instance)
    launcher = _find_own_process(record.launcher, instance)
    main = _find_own_process(record.main, instance)
    if not spec.uses_launcher:
        instance.watch_launched(main or _EXITED)
        return instance
    if launcher is not None:
        instance.watch_launched(launcher)
    if main is not None:
        instance.watch_main(main)
    elif launcher is None and not instance.find_main():
        instance.watch_main(_EXITED)
    return instance


def _adopt_unrecorded_process(instance: Instance) -> Instance | None:
    """Adopt a process by its mark, if yrnode ended after it wrote the record and before it added the process."""
    for process in instance.list_processes():
        if process.leads_session:
            process_id = ProcessId.from_process(process)
            main = None if instance.spec.uses_launcher else process_id
            instance.record = replace(instance.record, launcher=process_id, main=main)
            instance.watch_launched(process)
            return instance
    return None


def _find_own_process(process_id: ProcessId | None, instance: Instance) -> ProcessInfo | None:
    """Return the running process if it is proven to be the instance's.

    If it is foreign, the record forgets its processes, so that no foreign session counts as the instance's.
    """
    process = process_id.find_process() if process_id is not None else None
    if process is None or process.has_exited:
        return None
    marks = process_table.read_marks(process.pid)
    is_in_working_dir = ownership.is_same_file(f"/proc/{process.pid}/cwd", instance.spec.working_dir)
    uses_component_files = (
        not marks.instance
        and process.leads_session
        and (instance.spec.may_leave_working_dir or is_in_working_dir)
        and ownership.is_same_file(f"/proc/{process.pid}/fd/1", instance.spec.log_file)
    )
    if marks == instance.record.marks or uses_component_files:
        return process
    instance.record = replace(instance.record, launcher=None, main=None)
    return None


def find_marked_record(spec: ComponentSpec, owner: InstanceOwner) -> InstanceRecord | None:
    """Rebuild a lost record from the marks of the component's processes.

    None unless they all belong to one instance.
    """
    prefix = f"{owner.name}/{spec.name}/"
    instances: dict[str, list[ProcessInfo]] = {}
    for mark, marked in instance_token.scan_marked_processes(prefix, owner.state_dir).items():
        if own := ownership.classify_processes(marked, (), spec.working_dir, spec.log_file).own:
            instances[mark] = own
    if len(instances) != 1:
        return None
    ((mark, processes),) = instances.items()
    leaders = [p for p in processes if p.leads_session]
    launchers = [p for p in leaders if spec.uses_launcher and _has_arguments(p.pid, spec.argv)]
    mains = [p for p in leaders if p not in launchers]
    token = process_table.read_marks(processes[0].pid).token
    generations = instance_token.verify_token(owner.state_dir, mark, token)
    if generations is None:
        # The process has just exited, or executes another program.
        return None
    started_ticks = min(p.start_ticks for p in processes)
    record = create_record(spec.name, owner, mark.removeprefix(prefix), generations, started_ticks)
    launcher = ProcessId.from_process((launchers or mains or processes)[0])
    return replace(record, launcher=launcher, main=ProcessId.from_process(mains[0]) if mains else None)


def _has_arguments(pid: int, argv: tuple[str, ...]) -> bool:
    """Whether the process was started with these arguments. An interpreter may precede them, and the launch may have
    changed a number, such as a timeout."""
    try:
        words = os.fsdecode(process_table.read_proc_file(f"/proc/{pid}/cmdline")).split("\0")
    except OSError:
        return False
    found = [word for word in words[-len(argv) : -1] if not word.isdigit()]
    return found == [word for word in argv[1:] if not word.isdigit()]
