"""Read what the start of a component depends on besides its revision. It runs no program, and reads no weights."""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.model.start_history import StartFacts
from yrnode.process.paths import find_status, list_directory
from yrnode.process.process_table import read_boot_id
from yrnode.programs.vllm.preflight.ascend_versions import read_ascend_versions
from yrnode.programs.vllm.spec.compiled_files import list_package_dirs

_METADATA = ".dist-info"


def read_start_facts(spec: ComponentSpec) -> StartFacts:
    versions = {**read_ascend_versions(Path("/"), spec.env), **_read_packages(spec), "Linux": os.uname().release}
    # Scripts of `env_from` may have changed them. Values can be secrets, and so are not kept.
    variables = {f"${name}": hashlib.sha256(os.fsencode(value)).hexdigest()[:4] for name, value in spec.env.items()}
    return StartFacts(read_boot_id(), versions, dict(_list_files(spec)) | variables)


def _read_packages(spec: ComponentSpec) -> dict[str, str]:
    """Return the versions of the installed packages.

    vLLM, PyTorch and the datasystem come first, because only the first changes are shown.
    """
    entries = [name for path in list_package_dirs(spec) for name in list_directory(path) if name.endswith(_METADATA)]
    versions: dict[str, str] = {}
    for entry in sorted(entries, key=lambda name: not name.startswith(("vllm", "torch", "openyuanrong"))):
        name, _, version = entry.removesuffix(_METADATA).partition("-")
        versions.setdefault(name, version)
    return versions


def _list_files(spec: ComponentSpec) -> Iterator[tuple[str, str]]:
    """Yield the program, and the files of the command line and of the model, each with its size and its time."""
    program = shutil.which(spec.argv[0], path=spec.env.get("PATH")) or ""
    values = (argument.partition("=")[2] if argument.startswith("-") else argument for argument in spec.argv)
    # These are written at every start.
    own = {*spec.files, *spec.stale_paths, spec.log_file}
    paths = [
        path for path in (program, *spec.program_choices, *values) if os.path.isabs(path) and Path(path) not in own
    ]
    for model in filter(os.path.isabs, spec.arguments[1:2] if spec.kind == "rank" else ()):
        paths += (os.path.join(model, name) for name in list_directory(model) if name.isprintable())
    for path in paths:
        status = find_status(path, follow_symlinks=True)
        if status is not None and stat.S_ISREG(status.st_mode):
            yield path, f"{status.st_size} {status.st_mtime_ns}"
