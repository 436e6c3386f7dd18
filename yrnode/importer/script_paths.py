"""Paths in the commands of a script. The import may run on another machine than the script."""

import os

from yrnode.importer.model.partial_values import is_known
from yrnode.importer.model.started_process import StartedProcess


def make_absolute(path: str, process: StartedProcess) -> str:
    """Return the path unchanged unless the script has changed to an absolute directory."""
    if process.directory.startswith("/") and is_known(process.directory + path) and path[:1] not in "/~":
        return os.path.normpath(os.path.join(process.directory, path))
    return path


def find_local_file(path: str, process: StartedProcess) -> str | None:
    """Find a file of the process: at its path, or else by its name beside the script."""
    folders = [os.path.dirname(line.file) for line in (process.source, process.origin)]
    candidates = [os.path.join(folders[1], process.directory, path)]
    candidates += (os.path.join(folder, os.path.basename(path)) for folder in folders)
    return next(filter(os.path.isfile, candidates), None)
