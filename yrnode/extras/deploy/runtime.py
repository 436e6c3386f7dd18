"""The commands of docker, podman or nerdctl on one host, and where they differ."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

from pydantic import TypeAdapter

from yrnode.extras.deploy.connection import get_last_line
from yrnode.extras.deploy.container_state import NAMES, ContainerSpec, FoundContainer, HostContainers
from yrnode.extras.deploy.earlier_containers import recover_spec
from yrnode.extras.deploy.shell import ProgramFailed, Shell
from yrnode.model.errors import CommandFailed

RUNTIMES = ("docker", "podman", "nerdctl")
LABEL = "yrnode.image"
"""A container without it was not created by a deployment."""
NO_RESTART = "no"
_SPEC_LABEL = "yrnode.spec"
_COPY_LABEL = "yrnode.copy"
"""Marks an image that holds only the changed files of a copied container."""
_SPEC = TypeAdapter(ContainerSpec)


def format_labels(spec: ContainerSpec) -> list[str]:
    return [f"--label={LABEL}={spec.image}", f"--label={_SPEC_LABEL}={_SPEC.dump_json(spec).decode()}"]


@dataclass(frozen=True)
class Runtime:
    host: Shell
    name: str

    @property
    def restart_policy(self) -> str:
        """Podman has no daemon, and its unit starts only the containers with `always` after a reboot."""
        return "always" if self.name == "podman" else "unless-stopped"

    def change(self, *arguments: object) -> str:
        """Run a command to its end even if the connection ends, since podman would leave half a container."""
        return self.host.run("setsid", "-w", self.name, *arguments)

    def inspect(self, kind: str, name: str) -> dict[str, Any]:
        """Return the settings of a container or an image. They are empty if it does not exist."""
        found = json.loads(self.host.query(self.name, kind, "inspect", name) or "[]")
        return dict(found[0]) if found else {}

    def find_image_id(self, image: str) -> str:
        return str(self.inspect("image", image).get("Id", "")).removeprefix("sha256:")

    def read_containers(self, directories: Collection[str]) -> HostContainers:
        """`directories`: those to which the node writes."""
        return HostContainers(*(self.read_container(name, directories) for name in NAMES))

    def read_container(self, name: str, directories: Collection[str]) -> FoundContainer | None:
        if not (found := self.inspect("container", name)):
            return None
        labels = found["Config"].get("Labels") or {}
        if LABEL not in labels:
            removal = f"run yrnode drain there, then {self.name} stop {name} and {self.name} rm {name}"
            raise CommandFailed(f"its container {name} was not created by yrnode deploy; to replace it, {removal}")
        if found["State"]["Status"] == "paused":
            raise CommandFailed(f"its container is paused; run {self.name} unpause {name} there")
        if _SPEC_LABEL in labels:
            spec = _SPEC.validate_json(labels[_SPEC_LABEL])
        else:
            image = self.inspect("image", found["Image"]) or {"Id": found["Image"]}
            try:
                spec = recover_spec(labels[LABEL], found, image, directories)
            except ValueError as e:
                raise CommandFailed(f"the options of its container {name} cannot be read: {e}") from None
        existing = self.host.list_existing(*spec.files)
        lost = tuple(path for path in spec.files if path not in existing)
        return FoundContainer(spec, found["State"]["Status"] == "running", found.get("RestartCount", 0), lost)

    def read_last_output(self, name: str) -> str:
        return get_last_line(
            self.host.query("sh", "-c", '"$@" 2>&1', "sh", self.name, "logs", "--tail=5", name) or ""
        )

    def remove(self, name: str) -> None:
        """Stop and remove a container, if it exists and a deployment has created it."""
        if LABEL in (self.inspect("container", name).get("Config", {}).get("Labels") or ()):
            self.change("stop", name)
            self.change("rm", name)
            self.remove_unused_copies()

    def remove_unused_copies(self) -> None:
        """Without `--force`, podman keeps each image that a container uses."""
        filters = (f"--filter=label={_COPY_LABEL}", "--filter=dangling=true")
        images = self.host.run(self.name, "images", "-q", *filters).split() if self.name == "podman" else []
        results = [self.host.query(self.name, "rmi", "--no-prune", image) for image in images]
        if any(results):
            # That may have been the copy of a copy.
            self.remove_unused_copies()

    def try_restart_policy(self, name: str, policy: str) -> bool:
        """Change the policy of a container. Return False with podman 4, which cannot do that."""
        try:
            self.change("update", f"--restart={policy}", name)
        except ProgramFailed:
            if self.name != "podman":
                raise
            return False
        return True

    def rename(self, old: str, new: str, policy: str, spec: ContainerSpec) -> None:
        """Give a stopped container another name and another restart policy. It keeps its files."""
        if self.try_restart_policy(old, policy):
            self.change("rename", old, new)
        else:
            self._copy(old, new, policy, spec)
            self.change("rm", old)

    def _copy(self, old: str, new: str, policy: str, spec: ContainerSpec) -> None:
        command = self.inspect("container", old)["Config"]["CreateCommand"]
        first = next(at for at, word in enumerate(command) if word.startswith("--name="))
        image_at = 1 + next(at for at, word in enumerate(command) if word.startswith("--entrypoint="))
        changed = ("--name=", "--restart=", "--label=yrnode.")
        kept = [word for word in command[first:image_at] if not word.startswith(changed) and self._has_source(word)]
        labels = format_labels(replace(spec, files=tuple(self.host.list_existing(*spec.files))))
        image = get_last_line(self.change("commit", "--quiet", f"--change=LABEL={_COPY_LABEL}=true", old))
        self.change("create", f"--name={new}", f"--restart={policy}", *labels, *kept, image, *command[image_at + 1 :])

    def _has_source(self, option: str) -> bool:
        """Podman rejects a mount or a device that the host no longer has."""
        found = re.match(r"--(?:volume|device)=(/[^:]*)", option)
        return found is None or bool(self.host.list_existing(found[1]))
