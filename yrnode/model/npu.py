"""The health and the memory of a node's NPUs, as the driver's tool reports them. They are only shown."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.limits import Delay, Text

HEALTH_LEVELS = ("OK", "Warning", "Alarm", "Critical")
"""The documented values of an NPU's health. The tool may print others."""


@dataclass(frozen=True)
class Npu:
    number: int
    name: Text
    health: Text
    used_bytes: int
    total_bytes: int


@dataclass(frozen=True)
class NpuSample:
    """The NPUs at one moment. `devices` is empty if the tool gave no table. `at`: monotonic seconds."""

    devices: tuple[Npu, ...]
    at: float


@dataclass(frozen=True)
class NodeNpus:
    """A node's last sample, for other nodes. `age_s` is None without one, as on a node without the tool."""

    devices: tuple[Npu, ...] = ()
    age_s: Delay | None = None
