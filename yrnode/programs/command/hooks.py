"""What a service needs before its start."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.programs.base.hooks import LifecycleHooks, StartCondition
from yrnode.programs.vllm.lifecycle.devices import DeviceMonitor


class ServiceHooks(LifecycleHooks):
    def list_start_conditions(self) -> Sequence[StartCondition]:
        """A service that runs a part of a rank waits for its NPUs, as a rank does."""
        devices: DeviceMonitor = self._context.shared.setdefault(DeviceMonitor, DeviceMonitor())
        return [StartCondition(lambda: devices.find_busy_device(self._view))]
