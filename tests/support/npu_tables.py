"""The output of the driver's tool for pretended NPUs."""

from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.preflight.finding import DriverReport


def format_npu_table(count, critical=()):
    """Return the output of `npu-smi info` for idle NPUs. `critical`: the numbers of the broken ones."""
    rule = "+===+===+===+"
    lines = ["| NPU   Name | Health | Power(W)  Temp(C)  Hugepages-Usage(page) |"]
    lines += ["| Chip | Bus-Id | AICore(%)  Memory-Usage(MB)  HBM-Usage(MB) |", rule]
    for number in range(count):
        lines += [
            f"| {number}     910B3 | {'Critical' if number in critical else 'OK'} | 90.0  40  0 / 0 |",
            "| 0 | 0000:20:00.0 | 0  0 / 0  2950 / 65536 |",
            rule,
        ]
    return "\n".join([*lines, "| NPU  Chip | Process id | Process name | Process memory(MB) |"])


def create_driver_report(count, critical=()):
    return DriverReport(list(range(count)), {"npu-smi info": CommandResult(format_npu_table(count, critical))})
