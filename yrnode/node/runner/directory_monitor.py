"""Check the directories that the components need: whether they can be written, and whether their mounts answer."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.explain.incidents.low_resources import mark_low
from yrnode.model.cause import Reason
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok
from yrnode.model.facts import MountOutage
from yrnode.model.message import Message
from yrnode.model.resources import ResourceUse
from yrnode.model.write_errors import WriteError, find_write_error
from yrnode.node import background
from yrnode.node.node_checks import record_node_check, remove_node_check
from yrnode.node.state import NodeState
from yrnode.policy.components import mounts
from yrnode.process.paths import make_passable
from yrnode.programs.base.checks import disk
from yrnode.programs.base.checks.mount import DirectoryWatcher, find_mount_point
from yrnode.telemetry.events import EventLog
from yrnode.util.loop_monitor import get_monitor

PERIOD_S = 1.0
OUTAGE_AFTER_S = 1.0
REPORT_AFTER_S = 5.0
"""A shorter outage only postpones decisions: a busy disk is not worth an event."""


@dataclass(frozen=True)
class _DiskSample:
    path: Path
    device: str
    uses: list[ResourceUse]


class DirectoryMonitor:
    """Checks the directories. Each is a check of the node, named by its key in the cluster file."""

    def __init__(self, get_cluster: Callable[[], Cluster], node_state: NodeState, events: EventLog) -> None:
        self._node_state = node_state
        self._events = events
        self.disk_growth = disk.DiskGrowth()
        self._get_cluster = get_cluster
        self._watchers: dict[str, DirectoryWatcher] = {}
        self._recorded: dict[str, CheckResult] = {}
        self._samples: dict[str, _DiskSample] = {}
        self._unwritable: dict[str, str] = {}
        """What each directory with the problem `disk-full` stands for: its device, or its path for a denied write."""
        self._own = layout.get_node_directories(get_cluster(), node_state.node_name)
        self._update_watchers()
        self._task = background.start_periodic_task("directories", self._read_watchers, PERIOD_S)

    def _list_directories(self) -> dict[str, tuple[Path, tuple[str, ...]]]:
        """Return each directory by its key, with its path and the components that use it."""
        own = self._own
        state = self._node_state
        found = {key: (getattr(own, key), tuple(state.components)) for key in ("state_dir", "run_dir", "log_dir")}
        for spec in (view.spec for view in state.components.values()):
            if spec.data_dir is not None and spec.data_dir.parent != own.state_dir:
                found[f"{spec.kind}.data_dir"] = spec.data_dir, (spec.name,)
        for name, group in self._get_cluster().groups.items():
            if name in state.groups and group.model.startswith("/"):
                found[f"groups.{name}.model"] = Path(group.model), state.groups[name].members
        return found

    def _update_watchers(self) -> dict[str, tuple[str, ...]]:
        """Follow the models of the revisions that run. Return by key the components that use the directory."""
        directories = self._list_directories()
        state = self._node_state
        for key, watcher in list(self._watchers.items()):
            if key not in directories or directories[key][0] != watcher.path:
                self._watchers.pop(key).close()
                state.mount_outages = {name: outage for name, outage in state.mount_outages.items() if name != key}
                remove_node_check(state, key)
                self._unwritable.pop(key, None)
        for key, (path, _) in directories.items():
            if key not in self._watchers:
                is_written = not key.startswith("groups.")
                answers = partial(ok, Message("{} {}: mount responds", "{} {}：挂载点响应正常", key, path))
                check = partial(self._check_space, key, path) if is_written else answers
                self._watchers[key] = DirectoryWatcher(path, is_written, check)
        return {key: components for key, (_, components) in directories.items()}

    def _check_space(self, key: str, path: Path) -> CheckResult:
        """Read the disk's usage, and test whether the directory can be written. This runs in a thread."""
        with contextlib.suppress(OSError):
            # It may not exist before the first start.
            make_passable(path)
        device = disk.get_device(path)
        _, writer = self.disk_growth.find_fastest_writer(device)
        self._samples[key] = _DiskSample(path, str(device or path), disk.read_disk_uses(key, path, writer))
        return disk.probe_directory(key, path, writer)

    async def _read_watchers(self) -> None:
        now = time.monotonic()
        resumed_at = get_monitor().get_resumed_at()
        for key, components in self._update_watchers().items():
            watcher = self._watchers[key]
            called_at = watcher.called_at
            result = watcher.result
            kind = Reason.CHECK_WARNING if key.startswith("groups.") else Reason.DISK_FULL
            outage = self._node_state.mount_outages.get(key)
            if called_at is not None:
                # The thread of the call was paused with the daemon. An outage from before the pause continues.
                observed_at = outage.since if outage and outage.ended_at is None else resumed_at
                called_at = max(called_at, observed_at)
            if called_at is not None and now - called_at >= OUTAGE_AFTER_S:
                if outage is None or outage.ended_at is not None:
                    mount = find_mount_point(watcher.real_path)
                    recovered_by = outage.recovered_by if outage else 0.0
                    outage = MountOutage(key, mount, components, called_at, recovered_by=recovered_by)
                    self._node_state.record_mount_outage(outage)
                if now - called_at >= REPORT_AFTER_S:
                    kind = Reason.MOUNT_UNRESPONSIVE
                    problem = Message(
                        "no answer from mount {} for {:.0f} s",
                        "挂载点 {} 已 {:.0f} 秒无响应",
                        outage.mount,
                        now - called_at,
                    )
                    result = fail(
                        Message(
                            "{} {}: {}; starts wait; check its server or disk",
                            "{} {}：{}；启动将等待；请检查其服务器或磁盘",
                            key,
                            watcher.path,
                            problem,
                        )
                    )
            elif outage is not None and outage.ended_at is None:
                self._node_state.record_mount_outage(mounts.end_outage(outage, now))
            if result is not None and result is not self._recorded.get(key):
                self._recorded[key] = result
                self._record_result(key, result, kind)
        self._publish_disks(now)

    def _record_result(self, key: str, result: CheckResult, kind: Reason) -> None:
        self._unwritable.pop(key, None)
        is_repeated = False
        if kind is Reason.DISK_FULL and result.status is CheckStatus.FAIL:
            sample = self._samples[key]
            is_denied = find_write_error(result.detail) is WriteError.PERMISSION
            place = str(sample.path) if is_denied else sample.device
            is_repeated = place in self._unwritable.values()
            if not is_repeated:
                self._unwritable[key] = place
        record_node_check(self._node_state, self._events, key, result, None if is_repeated else kind)

    def _publish_disks(self, now: float) -> None:
        """Record the use of each file system, which is named after its first directory."""
        state = self._node_state
        samples = [self._samples[key] for key in reversed(self._watchers) if key in self._samples]
        uses = {use.key: use for sample in samples for use in sample.uses}
        state.disk_uses = mark_low(uses.values(), state.disk_uses, now)
        places = ((str(sample.path), place) for sample in samples for place in (str(sample.path), sample.device))
        state.unwritable_directories = {path: place for path, place in places if place in self._unwritable.values()}

    async def close(self) -> None:
        for watcher in self._watchers.values():
            watcher.close()
        await background.cancel_tasks(self._task)
