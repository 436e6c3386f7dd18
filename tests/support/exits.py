"""Explain an exit as the program of a component does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from yrnode.model.cause import Cause
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.process.exit import ProcessExit
from yrnode.programs import specs
from yrnode.programs.base.program import UnexpectedExit


def explain_exit(
    name: str, status: ProcessExit, was_ready: bool, lines: list[str], pid: int | None = None, **fields: Any
) -> Cause:
    """`name`: it begins with the component's kind. `fields`: of its spec."""
    fields = {"working_dir": Path("/none"), "log_file": Path("/none/log"), **fields}
    spec = ComponentSpec(name, name.partition("/")[0], Tier.ENGINE, ("/none",), {}, **fields)
    return specs.explain_exit(UnexpectedExit(spec, status, was_ready, lines, pid))
