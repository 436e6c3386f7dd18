"""Check that the programs of this node's components exist, and that only root can change what root runs."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.paths import PROGRAMS_DIR
from yrnode.config.programs import resolve_program
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.finding import Executable, Finding, PreflightContext
from yrnode.programs.base.spec.environment import find_program

NAME = "programs"
WRITABLE = "writable programs"


def check_programs(executables: Iterable[Executable]) -> list[Finding]:
    """Find the programs that are missing or not executable."""
    found = []
    for executable in executables:
        try:
            resolve_program(executable.argv, executable.env.get("PATH"))
        except UsageError:
            program = executable.argv[0]
            was_searched = "/" not in program
            where = " in PATH" if was_searched else ""
            place = "under bin: " if executable.key.startswith("bin.") else ""
            advice = f"install it, or correct its path {place}in the cluster file"
            message = f"{executable.key}: there is no program {program}{where}"
            if os.path.dirname(program) == str(PROGRAMS_DIR):
                advice = "only yrnode deploy copies it, so deploy the file instead of applying it"
            blocker = replace(Finding.start_blocker(NAME, message, "", advice), component=executable.component)
            found.append(replace(blocker, missing_key=executable.key, was_searched=was_searched))
    return found or [Finding.summary(NAME, "all found")]


def check_writable_programs(context: PreflightContext, executables: Iterable[Executable]) -> list[Finding]:
    """Return a blocker for each program of `bin` that root runs and every user can change."""
    run_by_root = {word for spec in context.specs if spec.account is None for word in spec.argv}
    found = []
    host = context.host
    programs = {f"bin.{key}": argv for key, argv in host.cluster.bin if argv}
    programs |= {executable.key: executable.argv for executable in executables if executable.must_be_protected}
    for key, argv in programs.items():
        path = find_program(argv, host.engine_env)[0]
        if os.path.isabs(path) and path in run_by_root and find_world_writable_files(Path(path)):
            message = f"{key}: every user can write {path}, and root runs it"
            advice = f"run: chmod o-w {shlex.quote(path)}"
            found.append(Finding.start_blocker(WRITABLE, message, "", advice))
    return found
