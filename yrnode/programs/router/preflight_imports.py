"""Check that the router's Python can import what its script needs, without running the script."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, Query, run_query
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.base.spec.python_programs import find_python_command, locate_word
from yrnode.programs.router import router_spec as router_component

QUERY = Query(Path(__file__).with_name("imports_query.py"), "import_for_script")
NAME = "router's imports"


def check_router_imports(context: PreflightContext) -> list[Finding]:
    router = context.host.cluster.router
    spec = next((spec for spec in context.specs if spec.kind == "router"), None)
    if router is None or spec is None:
        return []
    key, command = router_component.find_program(context.host, router)
    program = find_program(command, context.host.engine_env)
    if router.is_sample_proxy:
        program = (*program, str(router.script))
    python = () if router.kind == "command" else find_python_command(program, spec.env)
    script = locate_word(program[-1], program, spec.env)
    # Missing programs are reported by another check.
    if not python or not os.path.isfile(script):
        return [Finding.not_applicable(NAME, "the router is not a Python script on this host")]
    try:
        error = run_query(QUERY, python, spec, script=script)
    except NoResult as e:
        return [Finding.warning(NAME, f"the imports of {script} could not be tried: {e}", "", f"see {key}")]
    if not error:
        return [Finding.ok(NAME, f"{shlex.join(python)} has the packages of {script}")]
    advice = f"install what is missing for that Python, or name another program as {key}"
    return [Finding.blocker(NAME, f"{shlex.join(python)} cannot run {script}: {error}", "", advice)]
