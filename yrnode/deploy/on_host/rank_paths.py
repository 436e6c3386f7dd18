"""Find the paths in the ranks' flags and variables that this container lacks."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.finding import PreflightContext

CANN_DIR = "/usr/local/Ascend"
"""The directory of the CANN toolkit. It is not mounted from the host, because the image has its own."""
_SEARCH_LISTS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")
PATH_IN_TEXT = re.compile(r"""(?:^|(?<=[\s"'=:,;\[]))/[^/\s"':,;\]][^\s"':,;\]\\]*""")


def find_missing_paths(context: PreflightContext) -> dict[str, str]:
    """Return the paths that a rank names and this container lacks, each with its flag or variable."""
    mentioned: dict[str, str] = {}
    for rank in context.select_specs("rank"):
        mentioned |= find_mentioned_paths(rank, os.environ)
    run_dir = context.host.directories.run_dir
    missing = (path for path in mentioned if not os.path.exists(path) and not Path(path).is_relative_to(run_dir))
    return {path: mentioned[path] for path in missing if path.isprintable()}


def find_mentioned_paths(rank: ComponentSpec, image_env: Mapping[str, str]) -> dict[str, str]:
    """Return all that looks like an absolute path in a rendered rank, each with its flag or variable."""
    texts = list(rank.env.items())
    flag = "the command"
    for word in rank.argv:
        if word.startswith("--"):
            flag = word.partition("=")[0]
        texts.append((flag, word))
    # An image searches directories that it lacks, such as /usr/local/sbin.
    searched = {path for name in _SEARCH_LISTS for path in image_env.get(name, "").split(":")}
    return {
        path: source
        for source, text in texts
        for path in PATH_IN_TEXT.findall(text)
        if source != "HOME" and path not in searched and not path.startswith((CANN_DIR, "/dev/", "/proc/"))
    }
