"""What vLLM compiles in two containers that share only `restarts.compile_dir`.

A container is a mount namespace with an empty /tmp, which contains HOME. Its installation lacks some bytecode.
"""

from __future__ import annotations

import contextlib
import shlex
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Set
from pathlib import Path

from bench.result import Peer, Row
from bench.serve_again.lab import Measurements
from tests.support import vllm
from tests.support.accounts import ROOT

NAME = "serve-again-compile"
KINDS = {".so": "kernels", ".gch": "headers", ".py": "graphs", ".pyc": "modules"}
SHARED_CACHES = ("VLLM_CACHE_ROOT", "TORCHINDUCTOR_CACHE_DIR", "PYTHONPYCACHEPREFIX")
CPU_VARIABLES = {"VLLM_USE_AOT_COMPILE": "0", "TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS": "0"}
"""On a CPU, vLLM 0.32 fails to load its own AOT file, and PyTorch keeps C++ headers in /tmp whatever is set."""


def measure_compilation(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as volume:
        first, first_s = _start_container(lab, Path(volume))
        assert first.keys() >= {"kernels", "graphs", "modules"}, f"the first start compiled only {first}"
        second, second_s = _start_container(lab, Path(volume))
    note = f"first: {_describe_start(first, first_s)}; second: {_describe_start(second, second_s)}"
    yield Row(NAME, (second.total(),), (Peer("first start", first.total(), 1),), note)


def _describe_start(compiled: Counter[str], ready_s: float) -> str:
    return ", ".join((f"ready after {ready_s:.0f} s", *(f"{count} {kind}" for kind, count in compiled.items())))


def _start_container(lab: Measurements, volume: Path) -> tuple[Counter[str], float]:
    """Return the numbers of files that were compiled until the first answer, and the seconds until then."""
    env = {name: value for name, value in lab.env.items() if name not in SHARED_CACHES}
    cluster = vllm.real(env | CPU_VARIABLES, args={"enforce-eager": False}).changed({"restarts.compile_dir": volume})
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as scratch,
        contextlib.closing(vllm.RealNode(cluster)) as node,
        vllm.Shm(node) as shm,
    ):
        began_at = time.time()
        node.start({"HOME": "/tmp/home", "TMPDIR": "/tmp"}, _build_prefix(Path(scratch), node.dir))
        node.wait_ready(vllm.READY_S)
        ready_s = time.time() - began_at
        files = [
            file for top in (volume, Path(scratch), node.home) for file in top.rglob("*") if file.suffix in KINDS
        ]
        compiled = Counter(KINDS[file.suffix] for file in files if file.stat().st_mtime >= began_at)
    lab.leftovers.append(shm.left())
    return compiled, ready_s


def _build_prefix(scratch: Path, node_dir: Path) -> list[str]:
    """A command that replaces /tmp by `scratch`."""
    (scratch / "home").mkdir()
    mounts = []
    for path in (node_dir, ROOT, Path(vllm.LAB), Path(sys.prefix)):
        if path.is_relative_to("/tmp"):
            (inside := scratch / path.relative_to("/tmp")).mkdir(parents=True, exist_ok=True)
            mounts.append(("--bind", str(path), str(inside)))
    mounts.append(("--rbind", str(scratch), "/tmp"))
    bytecode = Path(vllm.LAB).glob("venv/lib/*/site-packages/vllm/v1/engine/__pycache__")
    mounts += [("--types=tmpfs", "tmpfs", str(path)) for path in bytecode]
    script = "".join(f"mount {shlex.join(words)} && " for words in mounts) + 'exec "$@"'
    return ["unshare", "--mount", "--propagation=private", "sh", "-c", script, "sh"]
