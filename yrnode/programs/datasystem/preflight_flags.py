"""Ask the installed worker and coordinator whether they take their flags. Both exit on one that they do not have."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from pathlib import Path

from yrnode.config.datasystem import KEY_FLAGS
from yrnode.programs.base.preflight.command import CommandResult, run_command
from yrnode.programs.base.preflight.finding import Executable, Finding, PreflightContext
from yrnode.programs.base.preflight.program_versions import check_version
from yrnode.programs.base.spec.installed_datasystem import Installation, find_installation, parse_release
from yrnode.programs.datasystem import coordinator, page_size
from yrnode.programs.datasystem.worker_spec import OWN_FLAGS

NAME = "datasystem flags"
WORKER = "datasystem_worker"
SUPPORTED = "install a release that this yrnode supports, such as openyuanrong-datasystem 0.10.1 or 0.8.1"
_CANNOT_RUN = re.compile("No such file|Permission denied|Exec format|version .* not found|loading shared")
_FIRST_WITH_COORDINATOR = (0, 10)


def check_own_flags(context: PreflightContext) -> list[Finding]:
    """Refuse the flags in `datasystem.args` that only yrnode may set since datasystem 0.10."""
    if not any(spec.uses_coordinator for spec in context.specs):
        return []
    flags = ", ".join(sorted(context.host.cluster.datasystem.args.keys() & OWN_FLAGS))
    message = f"datasystem.args has {flags}, which yrnode sets for this datasystem"
    advice = "remove that; the cluster file has datasystem.coordinator_port and datasystem.remote_h2d"
    return [Finding.start_blocker(NAME, message, "", advice)] if flags else []


def check_flags(context: PreflightContext) -> list[Finding]:
    worker = next(iter(context.select_specs("worker")), None)
    if worker is None:
        return []
    installation = find_installation(context.host)
    if installation.package is None:
        found = check_version(NAME, [Executable("bin.dscli", worker.program, worker.env)], _evaluate_wrapper)
        return [finding for finding in found if finding.advice]
    # dscli leaves out a flag without a value.
    words = pairwise(worker.argv[worker.argv.index("-w", worker.program_length) :])
    flags = [flag.removeprefix("--") for flag, value in words if flag.startswith("--") and value.strip()]
    args = {flag: value for flag, value in context.host.cluster.datasystem.args.items() if flag not in KEY_FLAGS}
    found = list(_ask_program(installation, installation.package / WORKER, flags, args))
    # Also on a node without one, because the cache's record may name that node.
    for spec in coordinator.build_specs(context.host):
        flags = [word.removeprefix("--").partition("=")[0] for word in spec.arguments]
        found += _ask_program(installation, Path(spec.argv[0]), flags, {})
    return found or [Finding.summary(NAME, f"datasystem {installation.version} takes them")]


def run_program(program: Path, *arguments: str) -> CommandResult:
    """Run a program of the datasystem's package with its libraries, as dscli does."""
    return run_command([str(program), *arguments], {"LD_LIBRARY_PATH": str(program.with_name("lib"))})


def _ask_program(
    installation: Installation, program: Path, flags: Collection[str], args: Mapping[str, str]
) -> Iterator[Finding]:
    """Compare the flags with those that the program lists. `args`: those of the cluster file."""
    result = run_program(program, "--help")
    output = f"{result.output}\n{result.stderr}"
    subject = f"{program.name} {installation.version}".strip()
    known = set(re.findall(r"(?m)^ +--?(\w+) \(", output))
    if not known:
        if _CANNOT_RUN.search(result.error):
            yield Finding.blocker(NAME, f"{subject} does not run: {result.error}", "", SUPPORTED)
        elif page_size.ERROR not in output:  # The check of the page size reports that.
            message = f"{subject} does not list its flags: {result.describe_failure()}"
            yield Finding.warning(NAME, message).as_unchecked(timed_out=result.timed_out)
        return
    unknown = [flag for flag in flags if flag not in known]
    if own := ", ".join(flag for flag in unknown if flag not in args):
        yield Finding.blocker(NAME, f"{subject} does not have {own}, which yrnode needs", "", SUPPORTED)
    if added := ", ".join(flag for flag in unknown if flag in args):
        message = f"{subject} does not have {added}, so it would not start"
        yield Finding.blocker(NAME, message, "", "remove that from datasystem.args")
    yield from _check_values(subject, program, args)


def _check_values(subject: str, program: Path, args: Mapping[str, str]) -> Iterator[Finding]:
    """Let the program parse the values. An unknown flag makes it list its errors and exit before it does anything."""
    if words := [f"--{flag}={value}" for flag, value in args.items() if value.strip()]:
        result = run_program(program, *words, "--yrnode_check=1")
        for error in re.findall(r"illegal value .*\S", f"{result.output}\n{result.stderr}"):
            yield Finding.blocker(NAME, f"{subject} would not start: {error}", "", "correct it in datasystem.args")


def _evaluate_wrapper(result: CommandResult) -> list[Finding]:
    """Refuse a dscli whose package was not found, if it needs the coordinator in that package."""
    release = parse_release(result.output)
    if tuple(map(int, re.findall(r"\d+", release))) < _FIRST_WITH_COORDINATOR:
        return []
    message = f"bin.dscli runs datasystem {release}, which needs a coordinator, but its package was not found"
    return [Finding.blocker(NAME, message, "", "set bin.dscli to the dscli that pip has installed, not to a wrapper")]
