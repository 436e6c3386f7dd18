"""Decide which container a host should have, and how it gets there from the containers that it has. No I/O.

The names of the containers are the only record of a replacement, so any later run can continue it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import PurePath

CURRENT = "yrnode"
REPLACED = "yrnode-replaced"
"""The name of the old container during a replacement, until the new one serves."""
PREVIOUS = "yrnode-previous"
"""The name of the old container after a completed replacement. It has no restart policy."""
NAMES = (CURRENT, REPLACED, PREVIOUS)
_SHORT_ID = 12


@dataclass(frozen=True)
class ContainerRequest:
    """The image, options and mounts that the cluster file and the command line request.

    `options` is None if the file lacks that key.
    """

    image: str = ""
    options: tuple[str, ...] | None = None
    mounts: tuple[str, ...] = ()
    flag_options: tuple[str, ...] = ()


@dataclass(frozen=True)
class ContainerSpec:
    """What a container is created from. It is stored in a label, so a new field needs a default."""

    image: str
    image_id: str
    options: tuple[str, ...] = ()
    """The operator's options and mounts."""
    flag_options: tuple[str, ...] = ()
    """The part of `options` that was given on the command line, and is not in the cluster file."""
    files: tuple[str, ...] = ()
    """The paths that yrnode mounts read-only."""
    directories: tuple[str, ...] = ()
    """The paths that yrnode mounts for writing."""
    number: int = 0
    """A sequence number, which is higher than that of all earlier containers of the host."""
    parents: tuple[str, ...] = ()
    """The directories among `files` that are mounted only for the sake of a file in them."""


@dataclass(frozen=True)
class FoundContainer:
    spec: ContainerSpec
    is_running: bool = False
    restarts: int = 0
    """How often the runtime or the systemd unit has restarted the container since a command last started it."""
    lost_mounts: tuple[str, ...] = ()
    """The container's mounted paths and devices that the host no longer has."""
    new_devices: tuple[str, ...] = ()
    """The host's NPU devices that the container lacks."""


@dataclass(frozen=True)
class HostContainers:
    current: FoundContainer | None = None
    replaced: FoundContainer | None = None
    previous: FoundContainer | None = None

    @property
    def latest(self) -> FoundContainer | None:
        return self.current or self.replaced

    @property
    def active(self) -> FoundContainer | None:
        """The current container if commands can run in it. During a replacement, it may exit again and again."""
        if self.current is None or not self.current.is_running:
            return None
        is_unstable = self.replaced and (self.replaced.is_running or self.current.restarts)
        return None if is_unstable else self.current

    @property
    def next_number(self) -> int:
        found = filter(None, (self.current, self.replaced, self.previous))
        return 1 + max((each.spec.number for each in found), default=0)


@dataclass(frozen=True)
class Goal:
    """The container that a host should have.

    A new one is created from `spec`. An existing one fits only if it mounts all `needed` paths.
    """

    spec: ContainerSpec
    needed: tuple[str, ...] = ()


class Move(Enum):
    """One operation on a host's containers."""

    SET_ASIDE = auto()  # the current container becomes the replaced one
    STOP_REPLACED = auto()
    DISCARD = auto()  # remove the current container
    KEEP_AS_PREVIOUS = auto()  # the current container becomes the previous one again
    USE_REPLACED = auto()  # the replaced container becomes the current one
    USE_PREVIOUS = auto()  # the previous container becomes the current one
    CREATE = auto()
    START = auto()


def list_moves(found: HostContainers, goal: Goal) -> list[Move]:
    """Return the operations after which a container runs that fits the goal.

    The replaced one stays, for a rollback.
    """
    if fits(found.current, goal):
        if found.active:
            return []
        return [Move.STOP_REPLACED, Move.START] if found.replaced else [Move.START]
    if fits(found.replaced, goal):
        return list_return_moves(found)
    moves = _list_clearing_moves(found)
    can_revive = fits(found.previous, goal) and Move.KEEP_AS_PREVIOUS not in moves
    return [*moves, Move.USE_PREVIOUS if can_revive else Move.CREATE, Move.START]


def list_revival_obstacles(found: HostContainers, goal: Goal) -> tuple[str, ...]:
    """Return the missing host paths that are the only reason why `yrnode-previous` cannot be started again.

    Without this check, that container would be removed, and a new one created.
    """
    if (
        found.previous is None
        or Move.CREATE not in list_moves(found, goal)
        or fits(_with_all_mounts(found.latest), goal)
    ):
        return ()
    return found.previous.lost_mounts if fits(_with_all_mounts(found.previous), goal) else ()


def _with_all_mounts(found: FoundContainer | None) -> FoundContainer | None:
    return found and replace(found, lost_mounts=(), new_devices=())


def list_return_moves(found: HostContainers) -> list[Move]:
    """Return the operations of a rollback, after which the replaced container runs again."""
    return [*_list_clearing_moves(found), Move.USE_REPLACED, Move.START] if found.replaced else []


def _list_clearing_moves(found: HostContainers) -> list[Move]:
    """Return the operations after which no container runs, and the name `yrnode` is free."""
    if found.replaced is None:
        return [Move.SET_ASIDE, Move.STOP_REPLACED] if found.current else []
    if found.current is None:
        return [Move.STOP_REPLACED]
    # A revived container may have the user's patches.
    was_revived = found.current.spec.number < found.replaced.spec.number
    return [Move.STOP_REPLACED, Move.KEEP_AS_PREVIOUS if was_revived else Move.DISCARD]


def fits(found: FoundContainer | None, goal: Goal) -> bool:
    if found is None or ((found.lost_mounts or found.new_devices) and not found.is_running):
        return False
    old, new = found.spec, goal.spec
    if (old.image, old.image_id) != (new.image, new.image_id) or _list_unmounted(old, goal):
        return False
    return set(old.options) == set(new.options)


def find_fitting(found: HostContainers, goal: Goal) -> FoundContainer | None:
    """Return the existing container that will run, or None if a new one is created."""
    if Move.CREATE in list_moves(found, goal):
        return None
    return next(each for each in (found.current, found.replaced, found.previous) if fits(each, goal))


def list_differences(found: FoundContainer, goal: Goal) -> list[str]:
    """Describe why a container is replaced."""
    old, new = found.spec, goal.spec
    lines = []
    if old.image != new.image:
        lines.append(f"image {old.image} -> {new.image}")
    elif old.image_id != new.image_id:
        lines.append(f"{new.image} now names another image, {shorten_id(new.image_id)}")
    lines += (f"gets {option}" for option in new.options if option not in old.options)
    lines += (f"loses {option}" for option in old.options if option not in new.options)
    lines += (f"mounts {path}" for path in _list_unmounted(old, goal))
    lines += (f"{path} is gone" for path in found.lost_mounts)
    lines += (f"gets {device}" for device in found.new_devices)
    return lines


def shorten_id(image_id: str) -> str:
    return image_id[:_SHORT_ID]


def _list_unmounted(spec: ContainerSpec, goal: Goal) -> list[str]:
    writable = [*spec.directories, *list_mount_targets(spec.options)]
    readable = [*writable, *spec.files]
    return [
        path for path in goal.needed if not is_below(path, writable if path in goal.spec.directories else readable)
    ]


def choose_options(
    request: ContainerRequest, found: FoundContainer | None
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return a container's options in two parts: those from the cluster file, and those from the command line.

    The flags of an earlier deployment stay until a flag or `deploy.container_options` is given.
    """
    written = tuple(dict.fromkeys([*(request.options or ()), *map(format_mount, request.mounts)]))
    given = request.flag_options
    if found and not given and request.options is None:
        given = found.spec.flag_options
    targets = set(list_mount_targets(written))
    unwritten = (option for option in given if option not in written)
    return written, tuple(option for option in unwritten if targets.isdisjoint(list_mount_targets([option])))


def format_mount(mount: str) -> str:
    """Convert an entry of `deploy.mounts` to an option."""
    source, *rest = mount.split(":")
    target = rest.pop(0) if rest and rest[0].startswith("/") else source
    return f"--volume={PurePath(source)}:{PurePath(target)}:{rest[0] if rest else 'ro'}"


def list_mount_targets(options: Iterable[str]) -> list[str]:
    """Return the paths in the container at which these options mount something."""
    patterns = (r"--volume=[^:]+:(/[^:]*)", r"--mount=(?:.*,)?(?:target|destination|dst)=(/[^,]*)")
    matches = (re.match(pattern, option) for option in options for pattern in patterns)
    return [str(PurePath(match[1])) for match in matches if match]


def is_below(path: str, directories: Iterable[str]) -> bool:
    return any(PurePath(path).is_relative_to(directory) for directory in directories)
