"""Leave out `--intra-node-data-parallel-size` if the installed vllm-router cannot use it with `--enable-igw`.

In that mode, 0.2.0 rejects the worker of an engine, and with the flag it fails each request to a whole server.
The router may be replaced while yrnode runs, so this is decided before each start.
"""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight import query_library
from yrnode.programs.base.preflight.query import NoResult, Query, run_as_component, run_query
from yrnode.programs.base.preflight.versions import is_at_least
from yrnode.programs.base.spec.python_programs import find_python_command
from yrnode.programs.router.vllm_router import ENGINES_FLAG

UNUSABLE_SINCE = "0.2.0"
_FLAG = f"--{ENGINES_FLAG}"
_QUERY = Query(Path(query_library.__file__), "get_package_version")


def must_leave_out(spec: ComponentSpec) -> bool | None:
    """Return whether the router must start without the flag, or None if its version is not known.

    This may run the router's program.
    """
    if not spec.is_gateway or _FLAG not in spec.arguments:
        return False
    return is_at_least(_read_version(spec), UNUSABLE_SINCE)


def remove_flag(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Remove the flag and its value."""
    return tuple(word for before, word in pairwise(("", *argv)) if _FLAG not in (before, word))


def _read_version(spec: ComponentSpec) -> str:
    """Return the router's version, or an empty string. Only the program that cargo builds has `--version`."""
    try:
        if python := find_python_command(spec.program, spec.env):
            return str(run_query(_QUERY, python, spec, name="vllm-router") or "")
        output, _ = run_as_component([*spec.program, "--version"], spec)
    except NoResult:
        return ""
    return output.decode(errors="replace").strip().rpartition(" ")[2]
