"""Check that the installed router has the flags that it gets, and that they fit its servers."""

from __future__ import annotations

import re
from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.router import Router
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import read_text
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, run_as_component
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.base.spec.host import Host
from yrnode.programs.router import router_spec
from yrnode.programs.router.vllm_router import ENGINES_FLAG, count_engines

NAME = "router's flags"
_FLAG = re.compile(r"--[a-z][\w-]*")
_VALIDATION_VARIABLE = "API_KEY_VALIDATION_URLS"


def check_router_flags(context: PreflightContext) -> list[Finding]:
    router = context.host.cluster.router
    spec = next(iter(context.select_specs("router")), None)
    if router is None or spec is None or router.kind == "command":
        return []
    found = list(_compare_engines(context.host.cluster, router))
    try:
        found += _compare_flags(spec, _list_known_flags(context.host, router, spec))
    except NoResult as e:
        found.append(Finding.not_applicable(NAME, f"not tested, because the router's flags cannot be listed: {e}"))
    return found or [Finding.ok(NAME, "the installed router has all of them")]


def _list_known_flags(host: Host, router: Router, spec: ComponentSpec) -> set[str]:
    """A script is only read, because some import vLLM before they print their help."""
    program = find_program(router_spec.find_program(host, router)[1], host.engine_env)
    if router.script is not None:
        text = read_text(router.script)
    else:
        output, _ = run_as_component([*program, "--help"], spec)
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
        yield Finding.warning(NAME, message, "", "correct router.args, or install a router that has it")
    if spec.env.get(_VALIDATION_VARIABLE) and "--api-key-validation-urls" not in known:
        message = f"the installed router ignores {_VALIDATION_VARIABLE}, and accepts requests without a key"
        yield Finding.warning(NAME, message, "", "name the program that cargo builds as bin.vllm_router")


def _compare_engines(cluster: Cluster, router: Router) -> Iterator[Finding]:
    assumed = count_engines(router)
    for name in layout.list_router_groups(cluster) if assumed > 1 and not router.prefill else ():
        group = cluster.groups[name]
        counts = {server.rank_count for server in layout.list_distinct_servers(group) if server.port}
        counts = {layout.get_data_parallel_size(group)} if group.mode == "headless" else counts
        if others := counts - {assumed}:
            message = (
                f"router.args.{ENGINES_FLAG} is {assumed}, but a server of {name} reaches {min(others)} of its ranks"
            )
            needed = "the same number, or else requests fail or ranks stay idle"
            yield Finding.warning(NAME, message, needed, f"correct it, or groups.{name}.mode")
