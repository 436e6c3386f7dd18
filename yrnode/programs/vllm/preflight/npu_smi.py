"""Parse the tables of `npu-smi info` by their headers. Unverified on hardware: written from its public examples.

Each chip has two rows:

    | NPU   Name     | Health        | Power(W)    Temp(C)           Hugepages-Usage(page)|
    | Chip  Phy-ID   | Bus-Id        | AICore(%)   Memory-Usage(MB)  HBM-Usage(MB)        |
    | 1     Ascend910| OK            | 150.0       40                0    / 0             |
    | 1     3        | 0000:01:00.0  | 0           0    / 0          60000/ 65536         |

The first row has the number of the card, the second one those of the chip and of the device. Cards with one chip have
no device number, because it is that of the card. An A5 has no chip number either.

These device numbers are physical, like those in /dev and of `hccn_tool`. CANN and the cluster file use logical
numbers, which count the accessible NPUs from 0. They differ in a container with some of the NPUs, and on a host that
has booted without one. Only the table of an A5 has logical numbers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from yrnode.model.redaction import shorten_text

DRIVER_SHARE = 0.1
"""The driver itself uses up to this share of an idle device's memory. vLLM's shares are of the rest."""
_HEALTH = "health"
_PROCESS_ID = "process id"
_PROCESS_NAME = "process name"
_MEMORY = re.compile(r"(\d+)\s*/\s*(\d+)")
_FAULT_FIELD = re.compile(r"(?im)^[ \t]*Error (?:Code|Information)[ \t]*:(.*)")
_MAX_FAULT_LENGTH = 200

Row = Sequence[str]


@dataclass(frozen=True)
class NpuDevice:
    """An NPU as npu-smi shows it. `processes`: those that use the device, as `name (pid N)`."""

    number: int
    """The logical number."""
    shown_number: int
    """The number in npu-smi's table."""
    card: int
    chip: int
    name: str
    health: str
    used_mb: int
    total_mb: int
    processes: tuple[str, ...] = ()
    fault: str = ""
    """The driver's error code with its explanation, if it was read."""

    @property
    def label(self) -> str:
        """The number for messages."""
        return str(self.number) + ("" if self.number == self.shown_number else f" ({self.shown_number} in npu-smi)")

    @property
    def condition(self) -> str:
        return f"{self.health} ({self.fault})" if self.fault else self.health

    @property
    def is_faulty(self) -> bool:
        """Whether the health may explain a failure. Many harmless error codes give `Warning`."""
        return self.health not in ("OK", "Warning")

    @property
    def is_a5(self) -> bool:
        return self.name.startswith("Ascend950")

    def lacks_memory(self, share: float) -> bool:
        """Whether other processes leave too little for a rank that uses this share of the memory."""
        return self.used_mb > (1 - share + DRIVER_SHARE) * self.total_mb


def parse_npu_info(text: str, device_files: Sequence[int] = ()) -> dict[int, NpuDevice]:
    """Return the devices by logical number. Unknown lines are ignored.

    `device_files`: the numbers of the NPUs in /dev, ascending. If they do not fit the table, its numbers are used.
    """
    lines = (line.strip() for line in text.splitlines())
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines if line.startswith("|")]
    end = next((index for index, row in enumerate(rows) if _find_column(row, _PROCESS_ID)), len(rows))
    devices = {(device.card, device.chip): device for device in _parse_devices(rows[:end])}
    for chip, process in _parse_processes(rows[end:]):
        if chip in devices:
            devices[chip] = replace(devices[chip], processes=(*devices[chip].processes, process))
    return _number_logically({device.number: device for device in devices.values()}, device_files)


def _number_logically(shown: dict[int, NpuDevice], device_files: Sequence[int]) -> dict[int, NpuDevice]:
    # An NPU that has vanished from the table keeps its file, so the others keep their numbers.
    order = sorted(shown) if len(shown) == len(device_files) else device_files
    if not shown.keys() <= set(order) or any(device.is_a5 for device in shown.values()):
        return shown
    return {at: replace(shown[number], number=at) for at, number in enumerate(order) if number in shown}


def parse_fault(text: str) -> str:
    """Return the error code and its explanation from `npu-smi info -t health`, or an empty string."""
    values = (" ".join(value.split()) for value in _FAULT_FIELD.findall(text))
    return shorten_text(": ".join(value for value in values if value not in ("", "NA", "N/A")), _MAX_FAULT_LENGTH)


def _parse_devices(rows: Sequence[Row]) -> Iterator[NpuDevice]:
    column = next(filter(None, (_find_column(row, _HEALTH) for row in rows)), 1)
    for first, second in pairwise(row for row in rows if len(row) > column + 1):
        card = " ".join(first[:column]).split()
        chip = " ".join(second[:column]).split()
        memory = _MEMORY.findall(" ".join(second[column + 1 :]))
        # A second row has the address on the bus in the column of the health.
        is_first = len(card) > 1 and card[0].isdecimal() and not _is_bus_id(first[column])
        if is_first and _is_bus_id(second[column]) and all(map(str.isdecimal, chip)) and memory:
            # The last value is the device's own memory, which models use. The others are the board's.
            used, total = memory[-1]
            number = int(chip[1] if len(chip) > 1 else card[0])
            chip_number = int(chip[0]) if chip else 0
            yield NpuDevice(number, number, int(card[0]), chip_number, card[1], first[column], int(used), int(total))


def _parse_processes(rows: Sequence[Row]) -> Iterator[tuple[tuple[int, int], str]]:
    """Yield each process with the numbers of its card and chip. The first row is the header."""
    pid = _find_column(rows[0], _PROCESS_ID) if rows else 0
    name = _find_column(rows[0], _PROCESS_NAME) if rows else 0
    for row in rows[1:]:
        numbers = row[0].split()
        if len(row) > max(pid, name) and numbers and all(map(str.isdecimal, (*numbers, row[pid]))):
            chip = int(numbers[1]) if len(numbers) > 1 else 0
            yield (int(numbers[0]), chip), f"{row[name] if name else 'a process'} (pid {row[pid]})"


def _find_column(row: Row, title: str) -> int:
    """Return the index of the column, or 0 without one. The first one always has the numbers."""
    return next((index for index, cell in enumerate(row) if cell.lower() == title), 0)


def _is_bus_id(text: str) -> bool:
    return ":" in text or text in ("NA", "N/A")
