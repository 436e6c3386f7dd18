"""Check that the installed router can start: its imports work, and it has the flags that it gets."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.router import Router
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import read_text
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, Query, run_as_component, run_query
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.base.spec.python_programs import find_python_command, locate_word
from yrnode.programs.router import engines_flag, router_spec
from yrnode.programs.router.vllm_router import ENGINES_FLAG, count_engines

FLAGS = "router's flags"
_FLAG = re.compile(r"--[a-z][\w-]*")
_VALIDATION_VARIABLE = "API_KEY_VALIDATION_URLS"
QUERY = Query(Path(__file__).with_name("imports_query.py"), "import_for_script")
IMPORTS = "router's imports"


def check_router_imports(context: PreflightContext) -> list[Finding]:
    router = router_spec.find_foreign_router(context.host)
    spec = next((spec for spec in context.specs if spec.kind == "router"), None)
    if router is None or spec is None:
        return []
    key, command = router_spec.find_program(context.host, router)
    program = find_program(command, context.host.engine_env)
    if router.is_sample_proxy:
        program = (*program, str(router.script))
    python = () if router.kind == "command" else find_python_command(program, spec.env)
    script = locate_word(program[-1], program, spec.env)
    # Missing programs are reported by another check.
    if not python or not os.path.isfile(script):
        return [Finding.not_applicable(IMPORTS, "skipped: no Python script for the router was found on this host")]
    try:
        error = run_query(replace(QUERY, must_avoid_npus=context.is_trial), python, spec, script=script)
    except NoResult as e:
        message = f"the imports of {script} could not be tested: {e}"
        return [Finding.warning(IMPORTS, message, "", f"see {key}").as_unchecked()]
    if not error:
        return [Finding.ok(IMPORTS, f"{shlex.join(python)} has the packages of {script}")]
    advice = f"install what is missing for that Python, or set a different program in {key}"
    return [Finding.blocker(IMPORTS, f"{shlex.join(python)} cannot run {script}: {error}", "", advice)]


def check_router_flags(context: PreflightContext) -> list[Finding]:
    router = router_spec.find_foreign_router(context.host)
    spec = next(iter(context.select_specs("router")), None)
    if router is None or spec is None or router.kind == "command":
        return []
    found = list(_check_engines_flag(context.host.cluster, router, spec))
    try:
        found += _compare_flags(spec, _list_known_flags(context, router, spec))
    except NoResult as e:
        reason = f"not tested, because the router's flags cannot be listed: {e}"
        found.append(Finding.not_applicable(FLAGS, reason).as_unchecked())
    return found or [Finding.ok(FLAGS, "the installed router has all of them")]


def _list_known_flags(context: PreflightContext, router: Router, spec: ComponentSpec) -> set[str]:
    """List the flags that the router accepts.

    A script is only read, because some import vLLM before they print their help.
    """
    program = find_program(router_spec.find_program(context.host, router)[1], context.host.engine_env)
    if router.script is not None:
        text = read_text(router.script)
    else:
        output, _ = run_as_component([*program, "--help"], spec, must_avoid_npus=context.is_trial)
        text = output.decode("utf-8", "replace")
    flags = set(_FLAG.findall(text))
    if "--port" not in flags:
        raise NoResult(f"{router.script or 'its --help'} names none")
    return {*flags, *program}


def _compare_flags(spec: ComponentSpec, known: set[str]) -> Iterator[Finding]:
    # A flag may be abbreviated.
    unknown = [word for word in filter(_FLAG.fullmatch, spec.argv) if not any(f.startswith(word) for f in known)]
    if unknown:
        message = f"the installed router does not list {', '.join(unknown)}, and probably exits at its start"
        yield Finding.warning(FLAGS, message, "", "correct router.args, or install a router that has it")
    if spec.env.get(_VALIDATION_VARIABLE) and "--api-key-validation-urls" not in known:
        message = f"the installed router ignores {_VALIDATION_VARIABLE}, and accepts requests without a key"
        yield Finding.warning(FLAGS, message, "", "set bin.vllm_router to the binary that cargo builds")


def _check_engines_flag(cluster: Cluster, router: Router, spec: ComponentSpec) -> Iterator[Finding]:
    if count_engines(router) == 1 or router.prefill:
        return
    is_left_out = engines_flag.must_leave_out(spec)
    limit = f"since {engines_flag.UNUSABLE_SINCE}, vllm-router cannot use {ENGINES_FLAG} with several models"
    advice = "remove it from router.args"
    if is_left_out:
        yield Finding.warning(FLAGS, f"{limit}, so it is left out, and each server chooses its rank", advice=advice)
        return
    if is_left_out is None:
        yield Finding.warning(FLAGS, f"the router's version is not known, and {limit}", advice=advice)
    yield from _compare_engines(cluster, router)


def _compare_engines(cluster: Cluster, router: Router) -> Iterator[Finding]:
    assumed = count_engines(router)
    for name in layout.list_router_groups(cluster):
        group = cluster.groups[name]
        counts = {server.rank_count for server in layout.list_distinct_servers(group) if server.port}
        counts = {layout.get_data_parallel_size(group)} if group.mode == "headless" else counts
        if others := counts - {assumed}:
            message = (
                f"router.args.{ENGINES_FLAG} is {assumed}, but a server of {name} reaches {min(others)} of its ranks"
            )
            needed = "the same number, or else requests fail or ranks stay idle"
            yield Finding.warning(FLAGS, message, needed, f"correct it, or groups.{name}.mode")
