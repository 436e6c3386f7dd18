"""The lines about containers in the plan of a deployment."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from yrnode.config.deploy import Deploy
from yrnode.deploy.containers.container import Container
from yrnode.deploy.containers.container_state import PREVIOUS, FoundContainer, Move, list_differences, shorten_id
from yrnode.deploy.containers.container_unit import is_runtime_disabled
from yrnode.deploy.plan.replacement_plan import Round
from yrnode.model.redaction import Redactor

MISSING_IMAGE = "the image is missing from the cluster file"
_COPY = "copy one image to all hosts with docker save and docker load"
_RECREATE = "to recreate it with the current devices, stop it and deploy again"


def describe_container_change(container: Container) -> str:
    old = container.found.latest
    if Move.USE_REPLACED in container.moves:
        return "roll back to the old container"
    if old is None or not container.is_outdated:
        return "finish the interrupted replacement of the container"
    action = (
        f"start the previous container {PREVIOUS} again"
        if Move.USE_PREVIOUS in container.moves
        else "replace the container"
    )
    return f"{action} ({_format_differences(old, container)})"


def _format_differences(found: FoundContainer, container: Container) -> str:
    return ", ".join(map(Redactor(), list_differences(found, container.goal)))


def format_rounds(rounds: Sequence[Round]) -> Iterator[str]:
    if rounds:
        yield "rolling update in this order, with a rollback to the old containers if a replica does not serve:"
    for planned in rounds:
        groups = f" ({', '.join(planned.groups)})" if planned.groups else ""
        effect = f"OUTAGE: {'; '.join(planned.outages)}" if planned.outages else "no outage"
        yield f"  {', '.join(planned.nodes)}{groups}: {effect}"
        if planned.is_at_once and len(planned.nodes) > 1:
            yield "  the service is down during this step, so these hosts are updated together"


def list_container_warnings(containers: Mapping[str, Container], keys: Deploy) -> Iterator[tuple[str, str]]:
    """Yield the plan's warnings about containers, as pairs of a node and a text. `containers` has them by node."""
    do_differ = len({container.spec.image_id for container in containers.values()}) > 1
    for node, container in containers.items():
        spec = container.spec
        lines = [*_warn_of_new_container(container), *_warn_of_kept_container(container)]
        if do_differ:
            lines.append(
                f"the hosts have different images; {spec.image} is {shorten_id(spec.image_id)} here; {_COPY}"
            )
        if is_runtime_disabled(container.runtime):
            service = container.runtime.service
            lines.append(
                f"{service} does not start at boot, so yrnode does not either; run systemctl enable {service}"
            )
        if not keys.image:
            lines.append(f"{MISSING_IMAGE}; set deploy.image: {spec.image}")
        if options := " ".join(map(Redactor(), spec.flag_options)):
            lines.append(
                f"these options are missing from the cluster file; add them to deploy.container_options: {options}"
            )
        yield from ((node, line) for line in lines)


def _warn_of_new_container(container: Container) -> Iterator[str]:
    moves = container.moves
    old = container.found.latest
    if Move.CREATE in moves and container.environment.warning:
        yield container.environment.warning
    if old and Move.DISCARD in moves:
        yield f"the container of the unfinished replacement ({old.spec.image}) is removed, with all changes inside it"
    if old is None or {Move.CREATE, Move.USE_PREVIOUS}.isdisjoint(moves):
        return
    yield f"changes inside the old container, such as patches, are not carried over; it is kept as {PREVIOUS}"
    if Move.CREATE in moves and (previous := container.found.previous):
        yield f"the existing {PREVIOUS} ({previous.spec.image}) is then removed; to keep it, rename it first"
        if previous.spec.image == container.spec.image:
            yield f"{PREVIOUS} is not compatible: {_format_differences(previous, container)}"
    if old.spec.image != container.spec.image and not container.changes_image:
        yield f"only the image's name differs; with deploy.image: {old.spec.image}, no new container is needed"


def _warn_of_kept_container(container: Container) -> Iterator[str]:
    found = container.found.active
    for path in found.lost_mounts if found else ():
        if path.startswith("/dev/"):
            yield f"the device {path} is gone, so its container may not start again; {_RECREATE}"
        elif container.runtime.name == "podman":
            yield f"its container cannot start again without {path}; create that path"
    if found and found.new_devices and not container.moves:
        yield f"its container was created without {', '.join(found.new_devices)}; {_RECREATE}"
