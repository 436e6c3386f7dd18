"""The commands of docker, podman or nerdctl on one host, and where they differ."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from pydantic import TypeAdapter

from yrnode.deploy.agent import agent
from yrnode.deploy.containers.container_state import (
    CURRENT,
    NAMES,
    PREVIOUS,
    ContainerSpec,
    FoundContainer,
    HostContainers,
)
from yrnode.deploy.containers.run_options import NPU_DEVICES, list_given_devices
from yrnode.deploy.ssh.connection import get_last_line
from yrnode.deploy.ssh.shell import UNIT, Shell
from yrnode.model.errors import CommandFailed

RUNTIMES = ("docker", "podman", "nerdctl")
LABEL = "yrnode.image"
"""The label that marks a container as created by a deployment. Its value is the image's name."""
NO_RESTART = "no"
_SPEC_LABEL = "yrnode.spec"
_COPY_LABEL = "yrnode.copy"
"""Marks an image that holds only the changed files of a copied container."""
_STABLE_AFTER_S = 60
_PRINT_AGE = 'echo $(($(date +%s) - $(date --date="$1" +%s)))'
_SPEC = TypeAdapter(ContainerSpec)


def format_labels(spec: ContainerSpec) -> list[str]:
    return [f"--label={LABEL}={spec.image}", f"--label={_SPEC_LABEL}={_SPEC.dump_json(spec).decode()}"]


@dataclass(frozen=True)
class Runtime:
    host: Shell
    name: str

    @property
    def has_systemd(self) -> bool:
        return self.host.has_systemd()

    @property
    def service(self) -> str:
        """The name of the runtime's systemd service. It is empty for podman, which has no daemon."""
        return {"docker": "docker", "nerdctl": "containerd"}.get(self.name, "")

    @property
    def restart_policy(self) -> str:
        """The value of `--restart` for the node's container.

        With systemd, the unit restarts the container instead. Podman's boot scripts start only those with `always`.
        """
        if self.has_systemd:
            return NO_RESTART
        return "always" if self.name == "podman" else "unless-stopped"

    def get_reference(self, spec: ContainerSpec) -> str:
        """Return the image's argument for `run`. nerdctl does not accept the ID that its own `inspect` prints."""
        return spec.image if self.name == "nerdctl" else spec.image_id

    def format(self, *arguments: str) -> str:
        return shlex.join([self.name, *arguments])

    def change(self, commands: Iterable[str]) -> None:
        """Run shell commands to their end even if the connection ends. The first failure stops them."""
        self.host.run_step("sh", "-ec", "\n".join(commands))
        self.remove_unused_copies()

    def inspect(self, kind: str, name: str) -> dict[str, Any]:
        """Return the settings of a container or an image. They are empty if it does not exist."""
        found = json.loads(self.host.query(self.name, kind, "inspect", name) or "[]")
        return dict(found[0]) if found else {}

    def find_image_id(self, image: str) -> str:
        return str(self.inspect("image", image).get("Id", "")).removeprefix("sha256:")

    def read_containers(self) -> HostContainers:
        """Inspect the host's current, replaced and previous container."""
        current, replaced, previous = map(self.read_container, NAMES)
        if current and current.is_running and replaced:
            current = replace(current, restarts=self._count_recent_restarts())
        return HostContainers(current, replaced, previous)

    def _count_recent_restarts(self) -> int:
        """Count the current container's restarts by the runtime and by the unit.

        Return 0 if it has run for a while since.
        """
        found = self.inspect("container", CURRENT)
        age = self.host.query("sh", "-c", _PRINT_AGE, "sh", found["State"].get("StartedAt", "now"))
        if int(age or 0) > _STABLE_AFTER_S:
            return 0
        by_unit = self.host.query("env", "systemctl", "show", "--property=NRestarts", "--value", UNIT)
        return int(found.get("RestartCount", 0)) + int(by_unit or 0)

    def read_container(self, name: str) -> FoundContainer | None:
        if not (found := self.inspect("container", name)):
            return None
        labels = found["Config"].get("Labels") or {}
        if LABEL not in labels:
            removal = f"run yrnode drain there, then {self.name} stop {name} and {self.name} rm {name}"
            raise CommandFailed(f"its container {name} was not created by yrnode deploy; to replace it, {removal}")
        if found["State"]["Status"] == "paused":
            raise CommandFailed(f"its container is paused; run {self.name} unpause {name} there")
        spec = self._read_spec(name, found)
        given = list_given_devices(found)
        needed = [*spec.files, *(given or ())]
        existing = self.host.list_existing(*needed)
        # A kept container may have the user's patches, so a further device does not rule it out.
        present = self.host.connection.call(agent.find, NPU_DEVICES) if given is not None and name == CURRENT else ()
        return FoundContainer(
            spec,
            is_running=found["State"]["Status"] == "running",
            restarts=found.get("RestartCount", 0),
            lost_mounts=tuple(path for path in needed if path not in existing),
            new_devices=tuple(device for device in present if device not in needed),
        )

    def _read_spec(self, name: str, found: dict[str, Any]) -> ContainerSpec:
        """Return what the container was created from.

        Raises CommandFailed if that is not recorded, because a new container could then lack an option or a volume.
        """
        label = found["Config"]["Labels"].get(_SPEC_LABEL)
        # A copy that podman has made of such a container has a label without a number.
        if label and (spec := _SPEC.validate_json(label)).number:
            return spec
        if name == PREVIOUS:
            advice = f"keep it under another name with {self.name} rename, or remove it"
        else:
            advice = "let yrnode 0.6.0 replace it first: give its image another tag, and deploy that with 0.6.0"
        raise CommandFailed(f"its container {name} has no record of its options, as 0.3.0 wrote none; {advice}")

    def read_last_output(self, name: str) -> str:
        return get_last_line(
            self.host.query("sh", "-c", '"$@" 2>&1', "sh", self.name, "logs", "--tail=5", name) or ""
        )

    def remove(self, name: str) -> None:
        self.change(self.format_removal(name))

    def format_removal(self, name: str) -> list[str]:
        """Return the commands that stop and remove a container, if it exists and a deployment has created it."""
        labels = self.inspect("container", name).get("Config", {}).get("Labels") or ()
        return [self.format("stop", name), self.format("rm", name)] if LABEL in labels else []

    def remove_unused_copies(self) -> None:
        """Remove the unused images that were committed to copy a podman container.

        Without `--force`, podman keeps each image that a container uses.
        """
        filters = (f"--filter=label={_COPY_LABEL}", "--filter=dangling=true")
        images = self.host.run(self.name, "images", "-q", *filters).split() if self.name == "podman" else []
        results = [self.host.query(self.name, "rmi", "--no-prune", image) for image in images]
        if any(results):
            # That may have been the copy of a copy.
            self.remove_unused_copies()

    def format_policy_change(self, name: str, policy: str) -> str:
        """Return the shell command that changes a container's restart policy.

        Podman 4 cannot do that, and the container then keeps its own.
        """
        update = self.format("update", f"--restart={policy}", name)
        return f"{update} 2>/dev/null || :" if self.name == "podman" else update

    def format_rename(self, old: str, new: str, policy: str) -> list[str]:
        """Return the commands that stop a container, and give it another name and policy. It keeps its files."""
        found = self.inspect("container", old)
        stop = self.format("stop", old)
        update = self.format("update", f"--restart={policy}", old)
        rename = self.format("rename", old, new)
        if self.name != "podman":
            return [stop, update, rename]
        if (found["HostConfig"]["RestartPolicy"]["Name"] or NO_RESTART) == policy:
            return [stop, rename]
        copy = self._format_copy(old, new, policy, self._read_spec(old, found))
        return [stop, f"if {update} 2>/dev/null; then", rename, "else", *copy, self.format("rm", old), "fi"]

    def _format_copy(self, old: str, new: str, policy: str, spec: ContainerSpec) -> list[str]:
        command = self.inspect("container", old)["Config"]["CreateCommand"]
        first = next(at for at, word in enumerate(command) if word.startswith("--name="))
        image_at = 1 + next(at for at, word in enumerate(command) if word.startswith("--entrypoint="))
        changed = ("--name=", "--restart=", "--label=yrnode.")
        kept = [word for word in command[first:image_at] if not word.startswith(changed) and self._has_source(word)]
        labels = format_labels(replace(spec, files=tuple(self.host.list_existing(*spec.files))))
        commit = self.format("commit", "--quiet", f"--change=LABEL={_COPY_LABEL}=true", old)
        create = self.format("create", f"--name={new}", f"--restart={policy}", *labels, *kept)
        return [f"image=$({commit})", f'{create} "$image" {shlex.join(command[image_at + 1 :])}']

    def _has_source(self, option: str) -> bool:
        """Return False for a mount or a device that the host no longer has, which podman would reject."""
        found = re.match(r"--(?:volume|device)=(/[^:]*)", option)
        return found is None or bool(self.host.list_existing(found[1]))
