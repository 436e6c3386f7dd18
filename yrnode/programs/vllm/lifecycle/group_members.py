"""What the ranks and the services of a group need before their start. Ray's daemons start the engines of a rank."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.cache_client import CacheClientHooks
from yrnode.programs.base.hooks import LifecycleHooks, StartCondition
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.preflight.npu_smi import NpuDevice
from yrnode.programs.vllm.spec.plugins import choose_plugin_variables, prepare_plugins

READ_PERIOD_S = 2.0
ERROR_PERIOD_S = 60.0
MAX_WAIT_S = 120.0
"""Then the start is tried anyway: the logical numbers of the NPUs are unverified on hardware."""


class DeviceMonitor:
    """Runs one `npu-smi info` at a time for all ranks. Without a result, no device counts as busy."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._devices: Mapping[int, NpuDevice] = {}
        self._valid_until = 0.0

    async def find_busy_device(self, rank: ComponentView) -> Cause | None:
        if not rank.spec.device_shares or time.monotonic() - rank.since >= MAX_WAIT_S:
            return None
        async with self._lock:
            if time.monotonic() >= self._valid_until:
                self._devices = await asyncio.to_thread(_read_devices, rank.spec.env)
                self._valid_until = time.monotonic() + (READ_PERIOD_S if self._devices else ERROR_PERIOD_S)
        for number, share in rank.spec.device_shares.items():
            device = self._devices.get(number)
            if device is not None and device.lacks_memory(share):
                users = ", ".join(device.processes) or Message("an unknown process", "未知进程")
                message = Message(
                    "cannot start: the memory of NPU {} is still in use by {}",
                    "无法启动：NPU {} 的显存仍被 {} 占用",
                    device.label,
                    users,
                )
                return Cause(
                    Reason.DEVICE_BUSY,
                    message,
                    Message("{} of {} MB", "{} / {} MB", device.used_mb, device.total_mb),
                    rank.name,
                )
        return None


class DeviceHooks(LifecycleHooks):
    """Delays a start while the memory of its NPUs is in use. The driver frees it some time after an exit."""

    def list_start_conditions(self) -> Sequence[StartCondition]:
        devices: DeviceMonitor = self._context.shared.setdefault(DeviceMonitor, DeviceMonitor())
        return [StartCondition(lambda: devices.find_busy_device(self._view))]


def _read_devices(env: Mapping[str, str]) -> dict[int, NpuDevice]:
    driver = npus.Driver(env)
    return driver.read_npus()[1] if driver.has_tool(npus.TOOL) else {}


class GroupMemberHooks(CacheClientHooks, DeviceHooks):
    """Waits for the NPUs of a component, and gives it the plug-ins. A service without a group has neither."""

    def prepare_files(self) -> None:
        prepare_plugins(self._view.spec)

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        return super().complete_spec(replace(spec, env={**spec.env, **choose_plugin_variables(spec)}))
