"""Give a rank its own copy of a package of yrnode, so that neither vLLM's environment nor an upgrade matters."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType

from yrnode.injected import hooks, model_files
from yrnode.process.paths import create_file, open_regular

_MAX_FILE_BYTES = 1 << 16
_SHARED_MODULES = (hooks, model_files)
"""Each package gets its own copy of them."""


def build_package_files(source: ModuleType, name: str) -> dict[str, str]:
    """Return the files of the copy by their relative paths. vLLM calls `register` of its module `plugin`."""
    files = {}
    for module in (*Path(source.__path__[0]).glob("*.py"), *(Path(str(each.__file__)) for each in _SHARED_MODULES)):
        text = module.read_text("utf-8")
        for shared in _SHARED_MODULES:
            text = text.replace(shared.__name__, f"{name}.{shared.__name__.rpartition('.')[2]}")
        files[f"{name}/{module.name}"] = text.replace(source.__name__, name)
    files[f"{name}-1.dist-info/METADATA"] = f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n"
    files[f"{name}-1.dist-info/entry_points.txt"] = f"[vllm.general_plugins]\n{name} = {name}.plugin:register\n"
    return files


def write_package_files(directory: Path, files: Mapping[str, str], *, replaces_all: bool = False) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        # A standby is discarded if a file that it has imported is replaced.
        if replaces_all or read_rank_file(directory / name) != text.encode():
            write_rank_file(directory / name, text)


def write_rank_file(path: Path, text: str = "") -> None:
    with open(create_file(path, 0o644), "w", encoding="utf-8") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(text)


def read_rank_file(path: Path, max_bytes: int = _MAX_FILE_BYTES) -> bytes | None:
    """Read a file in the rank's directory. The rank's user may have put anything there."""
    with contextlib.suppress(OSError), open_regular(path) as file:
        return file.read(max_bytes)
    return None
