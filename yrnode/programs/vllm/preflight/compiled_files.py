"""Check that the files that the ranks compile survive a new container and a reboot."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import parse_mounts
from yrnode.programs.base.preflight.file_systems import get_file_system
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.spec.compiled_files import KEY, VARIABLES, find_unusable

NAME = "compiled files"
TEMPORARY = ("overlay", "fuse.fuse-overlayfs", "aufs", "tmpfs", "ramfs")
_NEEDED = "a persistent directory; otherwise each new container compiles again"


def check_compiled_files(context: PreflightContext) -> list[Finding]:
    ranks = [(spec, spec.compile_dir) for spec in context.specs if spec.compile_dir is not None]
    if not ranks:
        return [Finding.not_applicable(NAME, "no rank on this node")]
    mounts = parse_mounts(context.read_host_file("/proc/self/mountinfo"))
    found = dict.fromkeys(finding for spec, top in ranks for finding in _check_rank(spec, top, mounts))
    return list(found) or [Finding.ok(NAME, f"kept in {ranks[0][1]}")]


def _check_rank(spec: ComponentSpec, top: Path, mounts: Mapping[str, str]) -> Iterator[Finding]:
    own = (next((name for name in names if name in spec.env), "") for names in VARIABLES.values())
    places = {name: Path(spec.env[name]) for name in own if spec.env.get(name, "").startswith("/")}
    if problem := find_unusable(top, spec):
        yield Finding.warning(NAME, problem, _NEEDED, f"correct that, or change {KEY}")
    else:
        places[KEY] = top
    for name, path in places.items():
        if (kind := get_file_system(path, mounts)) in TEMPORARY:
            yield Finding.warning(NAME, f"{path} is on {kind}", _NEEDED, f"mount a volume there, or change {name}")
