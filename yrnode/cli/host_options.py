"""The options of the commands that reach hosts over ssh."""

from __future__ import annotations

import argparse
import os
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.changes import print_progress
from yrnode.config.deploy import IMAGE_NAME, PROGRAMS, PYTHON_PATH, Deploy, normalize_options
from yrnode.model.errors import UsageError

if TYPE_CHECKING:
    from yrnode.config.load import ClusterFile
    from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
    from yrnode.deploy.hosts.machine import Supplies


def add_host_options(
    parser: argparse.ArgumentParser, title: str = "what to install on the hosts (default: the keys under deploy)"
) -> None:
    add = parser.add_argument_group(title).add_argument
    add("--packages", type=Path, metavar="DIR", help="wheels of yrnode's dependencies (default: download them here)")
    add(
        "--program",
        type=_parse_program,
        action="append",
        default=[],
        metavar="NAME=PATH",
        help=f"copy one of {', '.join(PROGRAMS)} from this machine: an executable, or a directory of wheels; "
        "for dscli, a wheel of the datasystem",
    )
    add("--python", default="", metavar="PATH", help="the Python for yrnode on the hosts (default: detect it)")
    add("--image", default="", help="run each node in a container of this image, which the hosts must have")
    add(
        "--container-option",
        action="append",
        default=[],
        metavar="OPTION",
        help="an additional docker run option, such as --container-option=--privileged",
    )


def add_trial_option(parser: argparse.ArgumentParser, effect: str) -> None:
    parser.add_argument(
        "--trial", action="store_true", help=f"the old deployment still runs, without yrnode: {effect}"
    )


def _parse_program(text: str) -> tuple[str, Path]:
    name, _, path = text.partition("=")
    if name not in PROGRAMS or not path:
        raise argparse.ArgumentTypeError(f"use NAME=PATH, where NAME is one of {', '.join(PROGRAMS)}")
    return name, Path(os.path.expanduser(path))


def read_supplies(args: argparse.Namespace, keys: Deploy | None = None) -> Supplies:
    """Combine the command's options for the hosts with `keys`, the `deploy` section of the cluster file.

    An option replaces its key, but `--container-option` adds to it.
    """
    from yrnode.deploy.containers.container_state import ContainerRequest
    from yrnode.deploy.hosts.bundles import Bundles
    from yrnode.deploy.hosts.machine import Supplies

    keys = keys or Deploy()
    named = keys.programs | dict(args.program)
    programs = {name: path for name, path in named.items() if os.path.isfile(path) or os.path.isdir(path)}
    absent = {name: path for name, path in named.items() if name not in programs}
    for name, _ in args.program:
        if name in absent:
            raise UsageError(f"--program {name}: {absent[name]} is not a file or directory")
    packages = args.packages or keys.packages
    absent_packages = packages if packages and not os.path.isdir(packages) else None
    if absent_packages and args.packages:
        raise UsageError(f"--packages {packages}: no such directory")
    if args.image and not IMAGE_NAME.fullmatch(args.image):
        raise UsageError(f"--image {args.image!r} is not an image name")
    if args.python and not PYTHON_PATH.fullmatch(args.python):
        raise UsageError(f"--python {args.python!r}: use a path without spaces or special characters")
    image = args.image or keys.image or ""
    # The nodes compare their images with that of the file.
    if keys.image and image != keys.image:
        raise UsageError(f"--image {image}: the cluster file has deploy.image: {keys.image}; change it there")
    if args.container_option and not image:
        raise UsageError("--container-option needs --image")
    options = keys.container_options if "container_options" in keys.model_fields_set else None
    container = ContainerRequest(image, options, keys.mounts, _read_container_options(args))
    bundles = Bundles(None if absent_packages else packages, programs)
    return Supplies(bundles, args.python or keys.python or "", container, absent, absent_packages)


def _read_container_options(args: argparse.Namespace) -> tuple[str, ...]:
    try:
        return normalize_options(args.container_option)
    except ValueError as e:
        raise UsageError(f"--container-option: {e}") from None


def build_deploy_keys(args: argparse.Namespace, directory: Path) -> dict[str, object]:
    """Return the options as the keys below `deploy`, for a cluster file in `directory`."""

    def format_path(path: Path) -> str:
        relative = os.path.relpath(path, directory)
        return os.path.abspath(path) if relative.startswith("..") else f"./{relative}"

    keys = {
        "image": args.image,
        "container_options": list(_read_container_options(args)),
        "programs": {name: format_path(path) for name, path in args.program},
        "packages": args.packages and format_path(args.packages),
        "python": args.python,
    }
    return {key: value for key, value in keys.items() if value}


def open_hosts(
    file: ClusterFile, args: argparse.Namespace, supplies: Supplies | None = None
) -> AbstractContextManager[ConnectedHosts]:
    """Connect to all hosts of the file. Raises HostsFailed."""
    from yrnode.deploy.hosts.connected_hosts import connect_hosts

    return connect_hosts(file, supplies or read_supplies(args, file.cluster.deploy), partial(print_progress, args))


def is_trial_over_ssh(args: argparse.Namespace) -> bool:
    """Return whether both `--all` and `--trial` are given, so that the command uses ssh.

    Raises UsageError if options for ssh would have no effect.
    """
    uses_ssh: bool = args.all and args.trial
    if not uses_ssh and (options := format_host_options(args)):
        raise UsageError(f"{args.verb}: {options[0].partition('=')[0]} needs --all and --trial")
    return uses_ssh


def format_host_options(args: argparse.Namespace) -> list[str]:
    """Return the given options for the hosts as arguments, to repeat them in the next command."""
    words = [f"--{name}={value}" for name in ("packages", "python", "image") if (value := getattr(args, name))]
    words += (f"--program={name}={path}" for name, path in args.program)
    return [*words, *(f"--container-option={option}" for option in args.container_option)]
