"""The file `run_dir/<component>.json`, by which a later yrnode recognizes a running instance.

It is written before the program is started. If yrnode ends in between, the orphaned process is found by the mark in
the record. Times are relative to the boot, so they are valid for all daemons until the next boot.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from annotated_types import Ge, Lt
from pydantic import ValidationError

from yrnode.model.formats import to_json_data
from yrnode.model.limits import END
from yrnode.process import json_file, process_table
from yrnode.process.process_table import InstanceMarks, ProcessInfo
from yrnode.process.shared_memory import SharedMemorySegment
from yrnode.util.validity import get_adapter, make_valid


@dataclass(frozen=True)
class ProcessId:
    """Identifies a process on one boot, also after its pid was reused: `start_ticks` are clock ticks since boot."""

    pid: int
    start_ticks: int

    @staticmethod
    def from_process(process: ProcessInfo) -> ProcessId:
        return ProcessId(process.pid, process.start_ticks)

    def find_process(self) -> ProcessInfo | None:
        return process_table.find_process(self.pid, self.start_ticks)


@dataclass(frozen=True)
class InstanceRecord:
    """One run of a component."""

    component: str
    instance: str
    generation: int
    mark: str
    """`instance_token` explains this field, `state_dir` and `token`."""
    state_dir: str
    boot_id: str
    started_ticks: int
    """Its start, in clock ticks since boot. Only a former standby is older."""
    launcher: ProcessId | None = None
    """The process that yrnode started."""
    main: ProcessId | None = None
    """The process whose end is the component's end."""
    ready_at: Annotated[float, Ge(0), Lt(END)] | None = None
    """Monotonic seconds, None before it was ready."""
    previous_shared_memory: tuple[str, ...] = ()
    """The paths in /dev/shm before the start."""
    group_generation: int = 0
    shared_memory: tuple[SharedMemorySegment, ...] = ()
    """What its processes mapped there."""
    sessions: tuple[ProcessId, ...] = ()
    """The leaders of further sessions that its processes created."""
    token: str = ""
    log_file: tuple[int, int] | None = None
    """Device and inode of the file that it writes to."""
    digests: dict[str, str] = field(default_factory=dict)
    """The digests of the settings that a standby was started with."""

    @property
    def marks(self) -> InstanceMarks:
        return InstanceMarks(self.mark, self.state_dir, self.token)

    @property
    def working_dir(self) -> Path:
        return Path(self.state_dir) / self.component.replace("/", "-")

    def save(self, path: Path) -> None:
        """Write the record. Raises OSError."""
        json_file.write_json(path, make_valid(InstanceRecord, to_json_data(self)))


def get_record_path(run_dir: Path, component: str) -> Path:
    return run_dir / f"{component.replace('/', '-')}.json"


def load_record(path: Path) -> InstanceRecord | None:
    """Load an instance's record, or return None if there is no file. Raises UnreadableFile if it is damaged."""
    data = json_file.read_json(path)
    if data is None:
        return None
    try:
        return get_adapter(InstanceRecord).validate_python(data)
    except ValidationError as e:
        error = e.errors(include_url=False, include_context=False, include_input=False)[0]
        key = ".".join(map(str, error["loc"]))
        raise json_file.UnreadableFile(f"{path}: invalid {key}: {error['msg']}") from None
