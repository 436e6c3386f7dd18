"""Locate the installation behind `bin.vllm` without running it: its Python, its module and its source."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import read_text
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.base.spec.python_programs import find_python_command, locate_word

VLLM_MODULE = "vllm.entrypoints.cli.main"
FAKE_MODULE = "yrnode.fake_vllm"
_IMPORT_VARIABLE = re.compile(r"PATH|PYTHON(PATH|HOME|USERBASE|NOUSERSITE)|LD_\w+|VLLM_(PLUGINS|VERSION)")


class UnknownProgram(Exception):
    """It is not known which Python the program runs, or how."""


def find_python(spec: ComponentSpec) -> tuple[tuple[str, ...], str, str]:
    """Return the command that starts the program's Python, the module that it runs, and its script, if any."""
    program = spec.program
    if python := find_python_command(program, spec.env):
        if program[-2:] in (("-m", VLLM_MODULE), ("-m", FAKE_MODULE)):
            return python, program[-1], ""
        script = locate_word(program[-1], program, spec.env)
        if program[-2:-1] != ("-m",) and _script_contains(Path(script), f"from {VLLM_MODULE} import main"):
            return python, VLLM_MODULE, script
    raise UnknownProgram(f"bin.vllm is not vLLM's own program: {' '.join(program)}")


def find_standby_python(spec: ComponentSpec) -> tuple[tuple[str, ...], str, str]:
    """Call `find_python`, but reject options in the script's first line, which a standby would lack."""
    with use_rights_of(spec.account):
        python, module, script = find_python(spec)
        if script:
            with open(script, "rb") as file:
                if any(word.startswith(b"-") for word in file.readline(4096).split()):
                    raise UnknownProgram(f"the first line of {script} has options")
    return python, module, script


def group_by_installation(ranks: Iterable[ComponentSpec]) -> list[list[ComponentSpec]]:
    """Group the ranks that import the same code: they have the same program, user and search paths."""
    groups: dict[object, list[ComponentSpec]] = {}
    for rank in ranks:
        variables = frozenset(item for item in rank.env.items() if _IMPORT_VARIABLE.fullmatch(item[0]))
        groups.setdefault((rank.program, rank.account, variables), []).append(rank)
    return list(groups.values())


def find_module(spec: ComponentSpec) -> str:
    """Return VLLM_MODULE, FAKE_MODULE, or an empty string for any other program."""
    try:
        return find_python(spec)[1]
    except (UnknownProgram, OSError):
        return ""


def read_installed_sources(program: str, env: Mapping[str, str], file: str) -> list[str]:
    """Return a file of each vLLM in the environment of its script.

    Empty for a wrapper, or another vLLM in PYTHONPATH.
    """
    paths = (Path(path) for path in env.get("PYTHONPATH", "").split(":") if path)
    try:
        script = Path(program).resolve()
        if script.name != "vllm" or not _script_contains(script, "vllm.entrypoints"):
            return []
        if any((path / "vllm").exists() for path in paths):
            return []
        records = script.parent.parent.glob("lib*/python*/*-packages/vllm-*.dist-info")
        return [(_find_source_root(record) / file).read_text("utf-8") for record in records]
    except (OSError, ValueError):
        return []


def _find_source_root(record: Path) -> Path:
    """Return the directory with the package's source.

    The official images install vLLM as an editable package, whose files stay in its checkout.
    """
    origin = json.loads(read_text(record / "direct_url.json") or "{}")
    is_editable = origin.get("dir_info", {}).get("editable")
    return Path(unquote(urlsplit(origin.get("url", "")).path)) if is_editable else record.parent


def _script_contains(path: Path, text: str) -> bool:
    with open(path, "rb") as file:
        return text.encode() in file.read(4096)
