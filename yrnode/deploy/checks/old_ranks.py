"""Read the variables of the ranks that yrnode has not started. The host also sees the processes of containers."""

from __future__ import annotations

import json

from yrnode.deploy.agent import agent
from yrnode.deploy.containers.container_state import Move
from yrnode.deploy.containers.image_environment import parse_variables
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.findings import merge_findings
from yrnode.deploy.hosts.fleet import run_on_all
from yrnode.deploy.hosts.lost_variables import NAME, compare_variables
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.on_host.inspection import RankProcess
from yrnode.deploy.plan.deploy_run import CheckOptions
from yrnode.deploy.ssh.shell import Shell
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.preflight.finding import Finding

TIMEOUT_S = 30.0
_PRINT_PROCESSES = """
import contextlib, json, os, pathlib
for pid in filter(str.isdecimal, os.listdir("/proc")):
    with contextlib.suppress(OSError):
        command = pathlib.Path("/proc", pid, "cmdline").read_text("utf-8", "replace")
        if "vllm" in command:
            print(json.dumps([command, pathlib.Path("/proc", pid, "environ").read_text("utf-8", "replace")]))
"""
"""A script that prints the command line and the environment of each vLLM process.

It runs outside the agent, because reading these files can block while a process hangs in a driver.
"""


def check_rank_variables(hosts: ConnectedHosts, options: CheckOptions) -> list[Finding]:
    """Warn of the environment variables that yrnode's ranks would lack.

    They are compared with the `.bashrc` of a new container, and in a trial with the running ranks.
    """
    found = run_on_all(hosts.nodes, lambda node: _check_node(node, is_trial=options.is_trial))
    return merge_findings([(node.machine, found[node.name]) for node in hosts.nodes], is_trial=options.is_trial)


def _check_node(node: DeployedNode, *, is_trial: bool) -> list[Finding]:
    machine = node.machine
    planned = node.inspection.ranks
    container = machine.container
    of_bashrc = container.environment.of_bashrc if container and Move.CREATE in container.moves else {}
    try:
        running = _read_processes(machine.host) if is_trial and planned else None
    except CommandFailed as e:
        unread = Finding.warning(NAME, f"the running ranks cannot be read: {e}").as_unchecked()
        return [unread, *compare_variables(planned, None, of_bashrc)]
    return compare_variables(planned, running, of_bashrc)


def _read_processes(host: Shell) -> list[RankProcess]:
    output = host.run(host.connection.call(agent.get_python), "-BISc", _PRINT_PROCESSES, timeout_s=TIMEOUT_S)
    found = map(json.loads, output.splitlines())
    processes = [RankProcess(tuple(command.split("\0")), parse_variables(env)) for command, env in found]
    # A process that changes its title overwrites its variables.
    return [process for process in processes if process.env]
