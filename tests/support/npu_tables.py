"""The output of `npu-smi info` for NPUs with a given health."""

from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.preflight.finding import DriverReadings


def format_npu_table(*healths: str) -> str:
    rows = ["| NPU Name | Health | Power(W) |"]
    for number, health in enumerate(healths):
        rows += [f"| {number} 910B3 | {health} | 91.0 |", "| 0 | 0000:C1:00.0 | 3072 / 65536 |"]
    return "\n".join([*rows, "| NPU Chip | Process id |"])


def create_driver_readings(*healths: str) -> DriverReadings:
    return DriverReadings(list(range(len(healths))), {"npu-smi info": CommandResult(format_npu_table(*healths))})
