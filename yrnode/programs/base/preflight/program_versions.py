"""Check the version of a program, as it reports it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from yrnode.config.programs import resolve_program
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.command import CommandResult, run_command
from yrnode.programs.base.preflight.finding import Executable, Finding


def check_version(
    name: str, executables: Sequence[Executable], evaluate: Callable[[CommandResult], list[Finding]]
) -> list[Finding]:
    """Run a program with `--version`, and evaluate its output.

    `executables`: the program, if this node runs it. `evaluate` gets the output of its `--version`.
    """
    for executable in executables:
        # etcd reads its flags from ETCD_*. Python would write compiled files.
        env = {variable: value for variable, value in executable.env.items() if not variable.startswith("ETCD")}
        env["PYTHONDONTWRITEBYTECODE"] = "1"
        # Missing programs are reported by another check.
        with suppress(UsageError):
            argv = resolve_program(executable.argv, env.get("PATH"))
            return evaluate(run_command([*argv, "--version"], env))
    return [Finding.not_applicable(name, "not found, or not used on this node")]


def create_unknown(name: str, program: str, result: CommandResult) -> Finding:
    advice = f"see bin.{program}, and run it with --version yourself"
    return Finding.warning(name, result.error or "unknown version", f"a working {program}", advice)
