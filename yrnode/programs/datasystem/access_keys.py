"""Give the worker its access keys without a command line, and find out whether it has got them."""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.process import process_table
from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.preflight.finding import Executable, Finding, PreflightContext
from yrnode.programs.base.preflight.program_versions import check_version
from yrnode.programs.base.spec.copied_datasystem import is_copy
from yrnode.programs.datasystem import dscli_hook
from yrnode.util.synced_files import replace_file

NAME = "cache access"
WITHOUT_KEYS = "its datasystem has no access keys, or bin.dscli is a wrapper that drops PYTHONPATH"


def write_hook(directory: Path) -> None:
    """Write `dscli_hook.py` under the name that Python imports at its start."""
    replace_file(directory / "sitecustomize.py", Path(dscli_hook.__file__).read_bytes())


def add_hook(spec: ComponentSpec, directory: Path) -> ComponentSpec:
    """Let dscli load the hook in this directory.

    The script that `deploy` writes would ignore PYTHONPATH, so its Python runs it. No other variable of Python's
    reaches a worker.
    """
    python = (os.path.join(os.path.dirname(spec.argv[0]), "python"),) if is_copy(spec.argv[0]) else ()
    env = {**spec.env, "PYTHONPATH": str(directory)}
    return replace(spec, argv=(*python, *spec.argv), program_length=len(python) + spec.program_length, env=env)


def has_key_flags(pid: int) -> bool:
    """Whether the worker was started with keys. True if it has ended."""
    try:
        command = os.fsdecode(process_table.read_proc_file(f"/proc/{pid}/cmdline"))
    except OSError:
        return True
    return not command or all(flag in command for flag in dscli_hook.VARIABLES)


def check_worker_access(context: PreflightContext) -> list[Finding]:
    """Warn if the worker will accept clients without keys."""
    cluster = context.host.cluster
    worker = next(iter(context.select_specs("worker")), None)
    if worker is None:
        return []
    if cluster.datasystem.skips_authentication:
        return [_warn_of_open_worker("datasystem.args has skip_authenticate", "remove it")]
    if not worker.needs_cluster_keys and cluster.datasystem.own_keys is None:
        return [_warn_of_open_worker("the cluster was created without access keys", "run yrnode deploy --secure")]
    with tempfile.TemporaryDirectory(prefix="yrnode-dscli-") as directory:
        write_hook(Path(directory))
        worker = add_hook(worker, Path(directory))
        env = {**worker.env, dscli_hook.REPORT_VARIABLE: "1"}
        return check_version(NAME, [Executable("bin.dscli", worker.program, env)], _evaluate_report)


def _evaluate_report(result: CommandResult) -> list[Finding]:
    if dscli_hook.REPORT in result.output:
        return [Finding.ok(NAME, "the worker accepts only clients with its access keys")]
    if result.error:
        return [Finding.warning(NAME, f"not checked: {result.error}").as_unchecked(timed_out=result.timed_out)]
    return [_warn_of_open_worker(WITHOUT_KEYS, "set bin.dscli to the dscli of datasystem 0.10.1 or 0.8.1")]


def _warn_of_open_worker(reason: str, advice: str) -> Finding:
    return Finding.warning(NAME, f"every host can read and change the cached blocks: {reason}", advice=advice)
