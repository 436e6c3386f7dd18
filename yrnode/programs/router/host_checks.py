"""The router's checks of the host. The slow ones are imported when they run."""

from __future__ import annotations

from yrnode.process.paths import read_text
from yrnode.programs.base.preflight import programs
from yrnode.programs.base.preflight.finding import Checks, Executable, Finding, PreflightContext, Stage
from yrnode.programs.base.spec.host import Host
from yrnode.programs.router import keepalived_spec
from yrnode.programs.router.router_spec import find_foreign_router, find_node_router, find_program


def list_executables(host: Host) -> list[Executable]:
    if (router := find_foreign_router(host)) is None:
        return keepalived_spec.list_executables(host)
    key, argv = find_program(host, router)
    own = Executable(key, argv, host.engine_env, must_be_protected=router.kind != "command")
    return [own, *keepalived_spec.list_executables(host)]


def list_checks(stage: Stage) -> Checks:
    match stage:
        case Stage.START | Stage.WATCH:
            return {programs.NAME: check_script}
        case Stage.REVISION:
            from yrnode.programs.router import preflight_keepalived

            return {preflight_keepalived.NAME: preflight_keepalived.check_keepalived}
        case Stage.QUERY:
            from yrnode.programs.router import preflight_router

            return {
                preflight_router.IMPORTS: preflight_router.check_router_imports,
                preflight_router.FLAGS: preflight_router.check_router_flags,
            }
    return {}


def check_script(context: PreflightContext) -> list[Finding]:
    router = find_node_router(context.host)
    if router is None or router.script is None:
        return []
    if not router.script.is_file():
        message = f"router.script: there is no file {router.script}"
        return [Finding.start_blocker(programs.NAME, message, "", "copy vllm-ascend's proxy there")]
    source = read_text(router.script)
    if router.kind == "ascend-proxy" and "/v1/metaserver" in source and "/instances/add" not in source:
        message = f"router.script: {router.script} is a layerwise proxy, which cannot add or remove backends"
        return [Finding.blocker(programs.NAME, message, "", "set kind: layerwise-proxy")]
    return []
