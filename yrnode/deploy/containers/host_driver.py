"""Read the NPUs on the host, for the checks in a temporary container, which has none."""

from __future__ import annotations

import os

from yrnode.deploy.agent import agent
from yrnode.deploy.agent.host_facts import run_tools
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.programs.base.preflight.command import CommandResult, describe_exit, describe_timeout
from yrnode.programs.base.preflight.finding import DriverReport
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.preflight.npu_smi import parse_npu_info

TIMEOUT_S = 30.0
_LIBRARIES = "/usr/local/Ascend/driver/lib64"
_SEARCH_LISTS = {"PATH": npus.TOOL_PATH, "LD_LIBRARY_PATH": f"{_LIBRARIES}:{_LIBRARIES}/common:{_LIBRARIES}/driver"}
"""The directories that the driver's tools need. A command over ssh does not read the profile that adds them."""


def read_driver(connection: AgentConnection) -> DriverReport:
    devices = npus.parse_device_names(map(os.path.basename, connection.call(agent.find, "/dev/davinci*")))
    results = _run_on_host(connection, [[npus.TOOL, "info"]])
    listed = [device for result in results.values() for device in parse_npu_info(result.output).values()]
    if unhealthy := [device for device in listed if device.health != "OK"]:
        results |= _run_on_host(connection, list(map(npus.build_health_command, unhealthy)))
    numbers = sorted({*devices, *(device.shown_number for device in listed)})
    for build_command in (npus.build_link_command, npus.build_address_command):
        results |= _run_on_host(connection, [build_command(npus.LINK_TOOL, number) for number in numbers])
    return DriverReport(devices, results)


def _run_on_host(connection: AgentConnection, commands: list[list[str]]) -> dict[str, CommandResult]:
    results = {}
    for argv, ended in zip(commands, connection.call(run_tools, commands, _SEARCH_LISTS, TIMEOUT_S), strict=True):
        if ended:
            code, out, err = ended
            results[" ".join(argv)] = describe_timeout(TIMEOUT_S) if code is None else describe_exit(code, out, err)
    return results
