"""`yrnode files DIR`: writes out the files that yrnode brings for other programs, and the example cluster files."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.table import print_result
from yrnode.model.errors import UsageError
from yrnode.util.shipped import find_shipped

if TYPE_CHECKING:
    from yrnode.interface.commands import WrittenFilesJson

SOURCES = ("config", "systemd", "packaging/prometheus", "packaging/grafana", "packaging/kubernetes")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("directory", metavar="DIR", type=Path, help="the output directory; no file is overwritten")


def run(args: argparse.Namespace) -> int:
    files: dict[Path, bytes] = {
        args.directory / Path(source).name / file.name: file.read_bytes()
        for source in SOURCES
        for file in sorted(find_shipped(source).glob("*.*"))
    }
    if args.directory.exists() and not args.directory.is_dir():
        raise UsageError(f"{args.directory} is not a directory; specify a different one")
    for path, content in files.items():
        if os.path.lexists(path) and not (path.is_file() and path.read_bytes() == content):
            raise UsageError(f"{path} exists with other content; move it, or specify a different directory")
    for path, content in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    result: WrittenFilesJson = {"files": list(map(str, files))}
    print_result(args, result, result["files"])
    return 0
