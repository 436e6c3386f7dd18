"""Check the NPUs that the cluster file assigns to this node's ranks: they exist, are healthy, have free memory
and a network link to the NPUs of other nodes.

Unverified on hardware: the output of `hccn_tool` is parsed as in its public reference, `link status: UP` and
`ipaddr:192.168.100.105`.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.model.npu import Npu
from yrnode.programs.base.preflight.command import TIMEOUT_S, CommandResult, run_command, run_commands
from yrnode.programs.base.preflight.finding import UNVERIFIED_ON_HARDWARE, DriverReport, Finding, PreflightContext
from yrnode.programs.vllm.preflight.npu_smi import NpuDevice, parse_fault, parse_npu_info

NAME = "NPUs"
TOOL = "npu-smi"
LINKS = "NPU links"
ADDRESSES = "NPU addresses"
ADDRESS_FILE = "/etc/hccn.conf"
LINK_TOOL = "hccn_tool"
TOOL_PATH = "/usr/local/sbin:/usr/local/bin:/usr/local/Ascend/driver/tools"
FAULT_TIMEOUT_S = 2.5
"""For the error codes. Together with the table, they must fit into the time limit of a host check."""
_IN_OTHER_CONTAINER = "because the device is used"
_LINK_STATUS = re.compile(r"link status\s*:\s*(\w+)", re.IGNORECASE)


def find_driver_tool(env: Mapping[str, str], name: str) -> str | None:
    return shutil.which(name, path=f"{env.get('PATH', '')}:{TOOL_PATH}")


def parse_device_names(names: Iterable[str]) -> list[int]:
    """Return the numbers of the NPUs among these names of files in /dev."""
    return sorted(int(found[1]) for name in names if (found := re.fullmatch(r"davinci(\d+)", name)))


@dataclass(frozen=True)
class Driver:
    """The driver's devices and tools. With a `report` from the host, nothing is read or run here."""

    env: Mapping[str, str]
    report: DriverReport | None = None
    root: Path = Path("/")

    def list_devices(self) -> list[int]:
        """Return the physical numbers of the NPUs in /dev. The index of each is its logical number."""
        if self.report:
            return self.report.devices
        return parse_device_names(path.name for path in (self.root / "dev").glob("davinci*"))

    def has_tool(self, name: str) -> bool:
        if self.report:
            return any(command.split()[0] == name for command in self.report.results)
        return find_driver_tool(self.env, name) is not None

    def run_tools(self, commands: Sequence[Sequence[str]], timeout_s: float = TIMEOUT_S) -> list[CommandResult]:
        if self.report:
            missing = CommandResult("", "the host has no such device")
            return [self.report.results.get(" ".join(argv), missing) for argv in commands]
        located = [[find_driver_tool(self.env, name) or name, *arguments] for name, *arguments in commands]
        return run_commands(located, self.env, timeout_s)

    def find_physical_numbers(self, numbers: Iterable[int]) -> dict[int, int]:
        """Return the physical number for each logical one. Without a file in /dev, they count as equal."""
        files = dict(enumerate(self.list_devices()))
        return {number: files.get(number, number) for number in sorted(numbers)}

    def read_npus(self, explained: Collection[int] = ()) -> tuple[CommandResult, dict[int, NpuDevice]]:
        """Return the result of `npu-smi info`, and its NPUs by logical number.

        Those among `explained` that are not healthy get their error code.
        """
        [result] = self.run_tools([[TOOL, "info"]])
        devices = parse_npu_info(result.output, self.list_devices())
        unhealthy = [device for device in devices.values() if device.number in explained and device.health != "OK"]
        details = self.run_tools(list(map(build_health_command, unhealthy)), FAULT_TIMEOUT_S)
        for device, detail in zip(unhealthy, details, strict=True):
            devices[device.number] = replace(device, fault=parse_fault(detail.output))
        return result, devices

    def read_links(self, numbers: Iterable[int]) -> dict[int, CommandResult]:
        """Return what `hccn_tool` reports about the link of each NPU, by logical number."""
        physical = self.find_physical_numbers(numbers)
        results = self.run_tools([build_link_command(LINK_TOOL, number) for number in physical.values()])
        return dict(zip(physical, results, strict=True))


def create_driver(context: PreflightContext) -> Driver:
    """Create the access to the driver's tools.

    The PATH of a node or a group may be the only one with the driver's tools.
    """
    env = context.host.engine_env
    paths = (each.get("PATH") for each in (env, *(spec.env for spec in context.specs if spec.device_shares)))
    return Driver({**env, "PATH": ":".join(dict.fromkeys(filter(None, paths)))}, context.driver, context.root)


def has_npus(context: PreflightContext) -> bool:
    """Whether this host or container has NPUs."""
    driver = create_driver(context)
    return driver.has_tool(TOOL) or bool(driver.list_devices())


def are_npus_idle(env: Mapping[str, str]) -> bool:
    """Whether npu-smi shows that no NPU is in use. In a container, only the memory shows the processes of others."""
    tool = find_driver_tool(env, TOOL)
    if tool is None:
        return False
    result = run_command([tool, "info"], env)
    devices = parse_npu_info(result.output).values()
    if result.error or not devices or not _is_complete(result.output):
        return False
    return not any(device.processes or device.lacks_memory(1.0) for device in devices)


def _is_complete(table: str) -> bool:
    """Whether npu-smi's table is complete.

    The list of processes follows the last device, so a table without it may lack devices.
    """
    return "process" in table.lower()


def get_required_devices(context: PreflightContext) -> dict[int, float]:
    """Return the share of its memory that a rank uses, by device. 0 for a device that only the worker uses."""
    shares = dict.fromkeys(context.host.cluster.datasystem.remote_h2d, 0.0)
    return shares | {device: share for spec in context.specs for device, share in spec.device_shares.items()}


def check_npus(context: PreflightContext) -> list[Finding]:
    if not has_npus(context):
        return [Finding.not_applicable(NAME, f"no {TOOL} and no /dev/davinci*: ranks run without NPUs")]
    required = get_required_devices(context)
    driver = create_driver(context)
    if not required:
        return [Finding.not_applicable(NAME, "no rank on this node")]
    if not driver.has_tool(TOOL):
        advice = f"mount {TOOL} into the container, as in the deployment guide"
        return [
            Finding.warning(NAME, f"/dev/davinci* without {TOOL}", f"{TOOL} to check them", advice).as_unchecked()
        ]
    result, devices = driver.read_npus(required)
    if context.record_npus:
        context.record_npus(tuple(map(_summarize_device, devices.values())))
    if context.is_trial:
        return _evaluate_busy_npus(result, required, len(driver.list_devices()), devices)
    return evaluate_npus(result, required, context.node_running, len(driver.list_devices()), devices)


def _summarize_device(device: NpuDevice) -> Npu:
    return Npu(device.number, device.name, device.health, device.used_mb * 2**20, device.total_mb * 2**20)


def _evaluate_busy_npus(
    result: CommandResult, required: Mapping[int, float], device_files: int, devices: Mapping[int, NpuDevice]
) -> list[Finding]:
    """Evaluate the NPUs for a trial. One line names all devices that are in use."""
    if _IN_OTHER_CONTAINER in result.output + result.stderr:
        message = "another container has them, so their number and health were not checked"
        return [Finding.expected(NAME, message).as_unchecked()]
    found = evaluate_npus(result, required, node_running=True, device_files=device_files, devices=devices)
    if busy := [number for number in required.keys() & devices if devices[number].lacks_memory(required[number])]:
        found.append(Finding.expected(NAME, f"devices in use: {_format_numbers(busy)}"))
    return found


def evaluate_npus(
    result: CommandResult,
    required: Mapping[int, float],
    node_running: bool,
    device_files: int = 0,
    devices: Mapping[int, NpuDevice] | None = None,
) -> list[Finding]:
    """Check that the required NPUs exist, are healthy and have free memory.

    `required`: see `get_required_devices`. `device_files`: the number of NPUs in /dev.
    `devices`: from `Driver.read_npus`, which knows more than the table in `result`.

    The memory is not checked while this node's own ranks use it.
    """
    if devices is None:
        devices = parse_npu_info(result.output, range(device_files))
    if not devices or not _is_complete(result.output):
        message = f"{TOOL} info: {result.error or ('incomplete table' if devices else result.describe_failure())}"
        needed = f"its table ({UNVERIFIED_ON_HARDWARE})"
        finding = Finding.warning(NAME, message, needed, f"run {TOOL} info yourself")
        return [replace(finding, may_fail_start=bool(result.error)).as_unchecked(timed_out=result.timed_out)]
    found = _find_missing_devices(devices, required, device_files)
    for device in (devices[number] for number in sorted(required) if number in devices):
        found += _evaluate_device(device, 0.0 if node_running else required[device.number])
    names = ", ".join(sorted({device.name for device in devices.values() if device.number in required}))
    memory = "" if node_running else ", their memory free"
    return found or [Finding.ok(NAME, f"{len(required)} devices ({names}), healthy{memory}", UNVERIFIED_ON_HARDWARE)]


def _find_missing_devices(
    devices: Mapping[int, NpuDevice], required: Mapping[int, float], device_files: int
) -> list[Finding]:
    missing = required.keys() - devices.keys()
    if not missing:
        return []
    message = f"{TOOL} shows devices {_format_numbers(devices)}, not {_format_numbers(missing)}"
    needed = f"devices {_format_numbers(required)} ({UNVERIFIED_ON_HARDWARE})"
    advice = (
        "check the hardware and its driver, correct devices in the cluster file, or give the container these devices"
    )
    if any(device.number != device.shown_number for device in devices.values()):
        shown = _format_numbers(device.shown_number for device in devices.values())
        message = (
            f"the NPUs {shown} of {TOOL} are the devices {_format_numbers(devices)}, not {_format_numbers(missing)}"
        )
        advice = f"devices are logical numbers, which count the accessible NPUs from 0; {advice}"
    # The numbering is known only from documents, so only too few NPUs block.
    # The files count too, because the table may have rows that the parser does not know.
    create = Finding.blocker if max(len(devices), device_files) < len(required) else Finding.warning
    # This is false only if /dev does not fit the table, whose physical numbers then prove nothing.
    is_likely = max(required) >= len(devices) or device_files > len(devices)
    return [replace(create(NAME, message, needed, advice), devices=tuple(sorted(missing)), may_fail_start=is_likely)]


def _evaluate_device(device: NpuDevice, share: float) -> list[Finding]:
    found = []
    if device.health != "OK":
        advice = f"see {' '.join(build_health_command(device))}, or do not use the device"
        message = f"device {device.label} is {device.condition}"
        needed = f"health OK ({UNVERIFIED_ON_HARDWARE})"
        # Most faults that need a reset give only Alarm. The chip may keep working, so this is never a blocker.
        finding = replace(
            Finding.warning(NAME, message, needed, advice), is_critical=device.health in ("Alarm", "Critical")
        )
        found.append(replace(finding, may_fail_start=True, devices=(device.number,)) if device.is_faulty else finding)
    if device.lacks_memory(share):
        users = ", ".join(device.processes) or "an unknown process"
        message = f"device {device.label}: {device.used_mb} of {device.total_mb} MB used by {users}"
        needed = f"{share:.0%} of its memory free ({UNVERIFIED_ON_HARDWARE})"
        advice = "stop the process; yrnode clean shows leftovers of previous starts"
        found.append(Finding.warning(NAME, message, needed, advice))
    return found


def _format_numbers(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(numbers)))


def check_npu_links(context: PreflightContext) -> list[Finding]:
    if not has_npus(context):
        return [Finding.not_applicable(LINKS, "no NPUs")]
    if len(context.host.cluster.nodes) == 1:
        return [Finding.not_applicable(LINKS, "this is the only node")]
    driver = create_driver(context)
    devices = sorted(get_required_devices(context))
    if not driver.has_tool(LINK_TOOL):
        message = f"no {LINK_TOOL}"
        needed = f"{LINK_TOOL} to check them"
        return [Finding.warning(LINKS, message, needed, f"mount {LINK_TOOL} into the container")]
    results = driver.read_links(devices)
    is_rejected = not any(result.timed_out or parse_link_status(result.output) for result in results.values())
    if results and is_rejected and _has_a5(driver):
        message = f"the {LINK_TOOL} of an Ascend 950 needs a die and a port, so the links were not checked"
        return [Finding.not_applicable(LINKS, message)]
    return [evaluate_npu_links(results, driver.find_physical_numbers(devices))]


def _has_a5(driver: Driver) -> bool:
    _, devices = driver.read_npus()
    return any(device.is_a5 for device in devices.values())


def build_health_command(device: NpuDevice) -> list[str]:
    chip = () if device.is_a5 else ("-c", str(device.chip))
    return [TOOL, "info", "-t", "health", "-i", str(device.card), *chip]


def build_link_command(tool: str, device: int) -> list[str]:
    return [tool, "-i", str(device), "-link", "-g"]


def build_address_command(tool: str, device: int) -> list[str]:
    return [tool, "-i", str(device), "-ip", "-g"]


def parse_link_status(text: str) -> str:
    """Return UP, DOWN, or an empty string if the output is not understood."""
    match = _LINK_STATUS.search(text)
    return match[1].upper() if match else ""


def evaluate_npu_links(results: Mapping[int, CommandResult], physical: Mapping[int, int]) -> Finding:
    """Warn of NPU links that are not up. Both arguments are by logical number."""
    statuses = {n: parse_link_status(r.output) or r.describe_failure() for n, r in results.items()}
    problems = {device: status for device, status in statuses.items() if status != "UP"}
    if not problems:
        return Finding.ok(LINKS, f"{len(statuses)} links up", UNVERIFIED_ON_HARDWARE)
    message = ", ".join(f"device {device}: {status}" for device, status in problems.items())
    advice = f"run {LINK_TOOL} -i {physical[next(iter(problems))]} -link -g, and check its cable and switch"
    finding = Finding.warning(LINKS, message, f"link status UP ({UNVERIFIED_ON_HARDWARE})", advice)
    if any(result.timed_out for result in results.values()):
        finding = finding.as_unchecked(timed_out=True)
    down = tuple(device for device, status in problems.items() if status == "DOWN")
    return replace(finding, may_fail_start=bool(down), devices=down)


def check_npu_addresses(context: PreflightContext) -> list[Finding]:
    """Compare the addresses of the NPUs with those in the host's file.

    Transfers to an NPU fail if the file has another address for it, with errors that name neither.
    """
    written = dict(re.findall(r"(?m)^\s*address_(\d+)\s*=\s*([\d.]+)", context.read_host_file(ADDRESS_FILE)))
    driver = create_driver(context)
    physical = driver.find_physical_numbers(get_required_devices(context))
    devices = [device for device in map(str, sorted(set(physical.values()))) if device in written]
    if not driver.has_tool(LINK_TOOL) or not devices or context.host.cluster.has_one_node:
        return []
    results = driver.run_tools([build_address_command(LINK_TOOL, int(device)) for device in devices])
    found = []
    for device, result in zip(devices, results, strict=True):
        actual = re.search(r"ipaddr\s*:\s*([\d.]+)", result.output)
        if actual is None:
            message = f"device {device}: {result.describe_failure()}"
            found.append(Finding.warning(ADDRESSES, message, "", f"run {LINK_TOOL} -i {device} -ip -g"))
        elif actual[1] != written[device]:
            message = f"NPU {device} has the address {actual[1]}, but {ADDRESS_FILE} has {written[device]}"
            found.append(Finding.warning(ADDRESSES, message, "", f"correct address_{device} there"))
    return found or [Finding.ok(ADDRESSES, f"{len(devices)} are as in {ADDRESS_FILE}", UNVERIFIED_ON_HARDWARE)]
