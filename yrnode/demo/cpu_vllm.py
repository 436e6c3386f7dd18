"""Find a build of vLLM for CPUs, and run queries in its Python."""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yrnode.demo import vllm_queries
from yrnode.demo.progress import run_quietly
from yrnode.model.errors import UsageError
from yrnode.programs.base.spec.python_programs import find_interpreter

TESTED_RELEASE = "0.32.0"
_ADVICE = "install a build for CPUs (docs/tutorials/real-model.md), or run make demo-model in yrnode's source tree"


class QueryFailed(Exception):
    """A query has no result. `status`: that of the HTTP response which caused this, if any."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


class NoCpuBuild(UsageError):
    """No build of vLLM for CPUs was found. `problem` describes what was found instead."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"demo: {problem}; {_ADVICE}")
        self.problem = problem


@dataclass(frozen=True)
class CpuVllm:
    """An installed vLLM. `sdk_version`: of the datasystem in its Python, or empty without one."""

    program: str
    python: str
    version: str
    python_version: str
    sdk_version: str


def find_cpu_vllm(path: str | None = None) -> CpuVllm:
    """Return the first `vllm` in `path`, by default in PATH. Raises NoCpuBuild."""
    found = shutil.which("vllm", path=path)
    if found is None:
        raise NoCpuBuild("vllm is not in PATH")
    program = os.path.abspath(found)
    # A shim, as of pyenv, has one for its Python beside it.
    python = find_interpreter((program,), os.environ) or shutil.which("python", path=os.path.dirname(program))
    if not python:
        raise NoCpuBuild(f"the Python of {program} is not known")
    try:
        vllm = CpuVllm(program, python, **query_python(python, "describe_installation"))
    except QueryFailed as e:
        raise NoCpuBuild(f"the Python of {program} does not work ({e})") from None
    # vLLM chooses its platform by the same test.
    if "cpu" not in vllm.version:
        raise NoCpuBuild(f"{program} is not a build for CPUs (its version is {vllm.version or 'unknown'})")
    return vllm


def query_python(python: str, function: str, *arguments: str) -> dict[str, Any]:
    """Call a function of `vllm_queries` in this Python, with the packages that a rank sees. Raises QueryFailed."""
    source = Path(vllm_queries.__file__)
    try:
        code, lines = run_quietly([python, "-E", str(source), function, *arguments])
    except OSError as e:
        raise QueryFailed(e.strerror or str(e)) from None
    line = next((line for line in lines if line.startswith(vllm_queries.RESULT_PREFIX)), None)
    if line is None:
        raise QueryFailed(lines[-1] if lines else f"exit code {code}")
    result: dict[str, Any] = json.loads(line.removeprefix(vllm_queries.RESULT_PREFIX))
    if "error" in result:
        raise QueryFailed(result["error"], result["status"])
    return result
