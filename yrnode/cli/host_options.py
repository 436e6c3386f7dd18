"""The options of the commands that reach hosts over ssh."""

from __future__ import annotations

import argparse
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.model.errors import UsageError

if TYPE_CHECKING:
    from yrnode.extras.deploy.machine import Supplies

PROGRAMS = ("etcd", "vllm-router", "keepalived", "nft")


def add_host_options(parser: argparse.ArgumentParser, title: str = "what the hosts get") -> None:
    add = parser.add_argument_group(title).add_argument
    add("--packages", type=Path, metavar="DIR", help="wheels of yrnode's dependencies (default: download them here)")
    add(
        "--program",
        type=_parse_program,
        action="append",
        default=[],
        metavar="NAME=PATH",
        help=f"copy one of {', '.join(PROGRAMS)} from this machine: an executable, or a directory of wheels",
    )
    add("--python", default="", metavar="PATH", help="the Python for yrnode on the hosts (default: search one)")
    add("--image", default="", help="run each node in a container of this image, which the hosts must have")
    add(
        "--container-option",
        action="append",
        default=[],
        metavar="OPTION",
        help="a further option of docker run, as in --container-option=--privileged",
    )


def _parse_program(text: str) -> tuple[str, Path]:
    name, _, path = text.partition("=")
    if name not in PROGRAMS or not path:
        raise argparse.ArgumentTypeError(f"write NAME=PATH, where NAME is one of {', '.join(PROGRAMS)}")
    return name, Path(os.path.expanduser(path))


def read_supplies(args: argparse.Namespace) -> Supplies:
    from yrnode.extras.deploy.bundles import Bundles
    from yrnode.extras.deploy.machine import Supplies

    for name, path in args.program:
        if not (path.is_file() or path.is_dir()):
            raise UsageError(f"--program {name}: {path} is no file or directory")
    if args.packages and not args.packages.is_dir():
        raise UsageError(f"--packages {args.packages}: no such directory")
    if args.image and not re.fullmatch(r"\w[\w./:@-]*", args.image):
        raise UsageError(f"--image {args.image!r} is no name of an image")
    if args.python and not re.fullmatch(r"[\w/][\w./+-]*", args.python):
        raise UsageError(f"--python {args.python!r}: write a path without spaces or special characters")
    if args.container_option and not args.image:
        raise UsageError("--container-option needs --image")
    return Supplies(Bundles(args.packages, dict(args.program)), args.python, args.image, args.container_option)


def format_host_options(args: argparse.Namespace) -> list[str]:
    """For the next command."""
    words = [f"--{name}={value}" for name in ("packages", "python", "image") if (value := getattr(args, name))]
    words += (f"--program={name}={path}" for name, path in args.program)
    return [*words, *(f"--container-option={option}" for option in args.container_option)]
