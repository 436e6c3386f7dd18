"""Announce a deployment to the daemons of its hosts, and check that it still holds its lease (lock) on each."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.config.own_image import NEXT_IMAGE_FILE
from yrnode.config.paths import INSTALL_DIR
from yrnode.deploy.agent import agent
from yrnode.deploy.containers.container_state import shorten_id
from yrnode.deploy.hosts.files import PUBLIC
from yrnode.deploy.hosts.fleet import HostsFailed, run_on_all
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.model.errors import CommandFailed
from yrnode.model.text import shorten_names


def require_leases(nodes: Sequence[DeployedNode]) -> None:
    """Raise CommandFailed, with one line, if the agent of one of these hosts has ended."""
    try:
        run_on_all(nodes, lambda node: node.machine.connection.renew_lease())
    except HostsFailed as e:
        names, causes = zip(*e.problems, strict=True)
        cause, _, _advice = causes[0].partition(";")
        problem = f"{shorten_names(names)}: the lease was lost ({cause}), so this run makes no further changes"
        raise CommandFailed(f"{problem}; see yrnode status, and deploy again from any machine") from None


def announce_deployment(node: DeployedNode) -> None:
    node.machine.connection.call(agent.announce_deployment, INSTALL_DIR)


def announce_image(node: DeployedNode) -> None:
    """Write the IDs of the node's new and old image to a file that its daemon reads.

    The daemons then recognize a half replaced replica even if both images have the same name.
    """
    container = node.container
    old = container.found.replaced or container.found.current or container
    image_ids = f"{shorten_id(container.spec.image_id)} {shorten_id(old.spec.image_id)}"
    node.machine.connection.call(agent.write, NEXT_IMAGE_FILE, PUBLIC, data=image_ids.encode())


def withdraw_image(node: DeployedNode) -> None:
    node.machine.connection.call(agent.remove_file, NEXT_IMAGE_FILE)
