"""Name the KV connectors that yrnode does not know. vLLM may know them, so that is no reason to reject them."""

from __future__ import annotations

from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "connectors"


def check_connectors(context: PreflightContext) -> list[Finding]:
    notes = dict.fromkeys((spec.group, spec.not_tested) for spec in context.select_specs("rank") if spec.not_tested)
    advice = "check its spelling; if it is right, send a request through the router to test it"
    return [Finding.warning(NAME, f"group {group}: {note}", advice=advice) for group, note in notes]
