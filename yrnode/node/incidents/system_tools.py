"""Find signs of a fault in the kernel's log and with the tools of the NPU driver. A missing tool finds nothing.

These functions run programs, each for a limited time, so they are called in a thread.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Mapping

from yrnode.programs.base.preflight.command import run_command, run_commands
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.preflight.npu_smi import parse_npu_info

MAX_KERNEL_LINES = 5000
_UPTIME = re.compile(r"\[\s*(\d+\.\d+)\]")
_KERNEL_FAULTS = (
    r"out of memory.*killed process",
    r"fork rejected by pids controller",
    r"segfault at|general protection|unhandled .*(fault|exception)",
    r"blocked for more than \d+ seconds|soft lockup|nfs: server .* not responding",
    r"\b(ascend|davinci|devdrv|devmm).*\b(error|fault|failed|lost)\b",
    r"\blink (is )?down\b",
)


def read_kernel_faults(last_s: float) -> list[str]:
    """The newest line for each kind of fault, with its time. The lines may be about any process of the host."""
    options = f"--since=-{last_s:.0f}s", f"--lines={MAX_KERNEL_LINES}", "--reverse", "--output=short-iso"
    lines = run_command(["journalctl", "-k", "--quiet", "--no-hostname", *options]).output.splitlines()
    lines = lines or _read_kernel_buffer(last_s)
    patterns = (re.compile(fault, re.IGNORECASE) for fault in _KERNEL_FAULTS)
    return sorted({line for pattern in patterns if (line := next(filter(pattern.search, lines), ""))})


def _read_kernel_buffer(last_s: float) -> list[str]:
    """For a host or container without a journal. The newest line is the first."""
    since = time.monotonic() - last_s
    stamps = map(_UPTIME.match, reversed(run_command(["dmesg"]).output.splitlines()[-MAX_KERNEL_LINES:]))
    return [stamp.string for stamp in stamps if stamp and float(stamp[1]) >= since]


def read_npu_faults(numbers: Collection[int], env: Mapping[str, str]) -> dict[int, str]:
    """What is wrong with these devices, by number. Example: `{3: "health Alarm, link DOWN"}`."""
    faults: dict[int, list[str]] = {number: [] for number in numbers}
    if numbers and (tool := npus.find_driver_tool(env, npus.TOOL)):
        result = run_command([tool, "info"], env)
        devices = parse_npu_info(result.output)
        for number in numbers:
            if number in devices and devices[number].health != "OK":
                faults[number].append(f"health {devices[number].health}")
            elif number not in devices and result.error:
                faults[number].append(f"health unknown ({npus.TOOL}: {result.error})")
    if numbers and (tool := npus.find_driver_tool(env, npus.LINK_TOOL)):
        results = run_commands([npus.build_link_command(tool, number) for number in numbers], env)
        for number, result in zip(numbers, results, strict=True):
            if npus.parse_link_status(result.output) == "DOWN":
                faults[number].append("link DOWN")
    return {number: ", ".join(found) for number, found in faults.items() if found}
