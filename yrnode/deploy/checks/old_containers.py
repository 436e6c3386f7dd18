"""`yrnode check --all --trial --container`: read the containers of the old deployment.

This precedes the other checks, because a host may have a suitable Python only in the image that is found here.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from yrnode.config.cluster import Cluster
from yrnode.deploy.agent import agent
from yrnode.deploy.checks import deploy_section
from yrnode.deploy.checks.deploy_section import OldContainer
from yrnode.deploy.containers.container_state import shorten_id
from yrnode.deploy.containers.runtime import RUNTIMES, Runtime
from yrnode.deploy.hosts.connected_hosts import list_ssh_targets
from yrnode.deploy.hosts.fleet import HostsFailed, connect_all, format_by_node, run_on_all
from yrnode.deploy.hosts.machine import StagedMachine, Supplies
from yrnode.deploy.plan.container_notes import MISSING_IMAGE
from yrnode.programs.base.preflight.finding import Finding

NAME = "old container"


@dataclass(frozen=True)
class ContainerComparison:
    """The result of comparing the operator's old containers with yrnode's.

    `section` has the suggested lines for the cluster file, and `supplies` the options for the remaining checks.
    """

    section: list[str]
    findings: list[Finding]
    supplies: Supplies

    def add_findings(self, others: Sequence[Finding]) -> list[Finding]:
        """Return all findings of the trial. The blocker for a missing image replaces the plan's warning."""
        return [*(finding for finding in others if MISSING_IMAGE not in finding.message), *self.findings]


def compare_old_containers(cluster: Cluster, names: Sequence[str], supplies: Supplies) -> ContainerComparison:
    """Read the named containers on all hosts, suggest a `deploy` section, and report what yrnode's would lack.

    Raises HostsFailed, also if no host has a container with one of these names.
    """
    machines = [StagedMachine(name, target, supplies) for name, target in list_ssh_targets(cluster).items()]
    with connect_all(machines):
        by_node = run_on_all(machines, lambda machine: _read_containers(machine, names))
    containers = [container for found in by_node.values() for container in found]
    problem = f"no container {' or '.join(names)} was found; give --container a name from docker ps"
    absent = [(node, problem) for node, found in by_node.items() if not found]
    if not containers:
        raise HostsFailed(absent)
    findings = [Finding.warning(NAME, line).as_unchecked() for line in format_by_node(absent)]
    if not cluster.deploy.image:
        message = "the cluster file has no deploy.image, so yrnode deploy would start the ranks without a container"
        findings.append(Finding.blocker(NAME, message, advice="add the deploy section above, and check again"))
    if not supplies.container.image:
        supplies = replace(supplies, container=deploy_section.build_section(containers))
    lost = deploy_section.list_lost_options(containers, supplies.container)
    lines = format_by_node((node, f"yrnode's container would be missing {options}") for node, options in lost)
    findings += (Finding.warning(NAME, line, advice="add those that you need under deploy") for line in lines)
    findings = findings or [Finding.ok(NAME, "yrnode's container gets the options and mounts of the section above")]
    return ContainerComparison(deploy_section.format_section(containers), findings, supplies)


def _read_containers(machine: StagedMachine, names: Sequence[str]) -> list[OldContainer]:
    runtimes = (Runtime(machine.host, name) for name in RUNTIMES if machine.connection.call(agent.which, name))
    for runtime in runtimes:
        if found := list(filter(None, (_read_container(runtime, machine.name, name) for name in names))):
            return found
    return []


def _read_container(runtime: Runtime, node: str, name: str) -> OldContainer | None:
    if not (container := runtime.inspect("container", name)):
        return None
    image_name = container["Config"].get("Image") or container["Image"]
    # The tag may have moved since the container was created.
    if runtime.find_image_id(image_name) != runtime.find_image_id(container["Image"]):
        image_name = shorten_id(container["Image"].removeprefix("sha256:"))
    image = runtime.inspect("image", container["Image"])
    return OldContainer(node, image_name, deploy_section.list_own_options(container, image))
