"""The relay of this node. Its code is in `yrnode/relay/`, and the router describes its rollout.

In front of another program it is the component `relay`. With `kind: relay` it is the component `router`, so that
commands, rollouts and the status treat it like any other router.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict
from pathlib import Path

from yrnode import relay
from yrnode.config.layout import get_inner_router_url, get_router_url
from yrnode.config.router import Router
from yrnode.model.check_params import RelayParams
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import CheckSpec, ComponentSpec, RequiredPort
from yrnode.programs.base.exit_causes import explain_by_last_message
from yrnode.programs.base.process_check import PROCESS, build_process_check
from yrnode.programs.base.program import CheckDescription, Program
from yrnode.programs.base.rollout_rules import RolloutRules
from yrnode.programs.base.spec import environment
from yrnode.programs.base.spec.account import find_account_or_default
from yrnode.programs.base.spec.host import Host
from yrnode.programs.router.relay_health import RelayHealthCheck
from yrnode.programs.router.router_spec import DEFAULT_USER, build_request_checks, find_node_router
from yrnode.relay.protocol import access_log, ledger, messages

CORES_PER_PROCESS = 16
MAX_DEFAULT_PROCESSES = 4
ALLOCATOR = {"PYTHONMALLOC": "malloc"}
"""Python's own allocator would keep most of the memory of a peak."""


def build_command(settings: messages.RelaySettings) -> tuple[str, ...]:
    """Build the relay's command line.

    Isolated mode would ignore ALLOCATOR. The relay inherits no other variable of Python.
    """
    # The relay finds its instance and the ledgers' directories by the marks in its environment.
    values = {key: value for key, value in asdict(settings).items() if key != "instance" and value != os.devnull}
    argument = json.dumps(values)
    return sys.executable, "-s", str(Path(relay.__file__).with_name("__main__.py")), argument


def _build_specs(host: Host) -> list[ComponentSpec]:
    router = find_node_router(host)
    if router is None or router.relay is None:
        return []
    name, tier = (ROUTER, Tier.ROUTER) if router.is_relay else (RELAY, Tier.RELAY)
    run_dir = host.get_run_dir(name)
    processes = min(MAX_DEFAULT_PROCESSES, (os.cpu_count() or 0) // CORES_PER_PROCESS)
    settings = messages.RelaySettings(
        host=router.relay_host or host.address,
        port=router.port,
        router_url="" if router.is_relay else get_inner_router_url(host.cluster, host.node),
        run_dir=str(run_dir),
        processes=router.relay.processes or processes or 1,
        has_tls=router.tls is not None,
        awaits_rules=True,
        sends_tickets=router.resumes_streams,
        **{key: value for key, value in router.relay if key not in ("processes", "router_port", "tls", "fair_queue")},
    )
    tls_files = [str(router.tls.cert), str(router.tls.key)] if router.tls else []
    params = RelayParams(instances_dir=str(run_dir), tls_files=tls_files)
    spec = ComponentSpec(
        name,
        name,
        tier,
        build_command(settings),
        environment.filter_environment(host.caller_env) | ALLOCATOR,
        host.get_working_dir(name),
        host.get_log_file(name),
        checks=_build_checks(host, router, params),
        required_ports=(RequiredPort(settings.host, router.port, "router.port"),),
        created_dirs=(
            run_dir,
            host.directories.run_dir / ledger.DIRECTORY,
            host.directories.state_dir / ledger.DIRECTORY,
        ),
        stale_paths=(run_dir,),
        access_log_dir=host.directories.log_dir / access_log.DIRECTORY,
        url=get_router_url(host.cluster, host.node),
        starts_without=tuple(Tier),
        account=find_account_or_default(router.user, DEFAULT_USER, host.directories.state_dir),
        is_relay=True,
        instances_dir=run_dir,
    )
    return [spec]


def _build_checks(host: Host, router: Router, params: RelayParams) -> tuple[CheckSpec, ...]:
    # The settings of `router.health` are meant for a URL, and a longer period would delay the list of ranks.
    name = "relay" if router.is_relay else "health"
    # A restart loses its streams, so a busy relay gets much time, and a stopped one gets two timeouts.
    health = CheckSpec(name, period_s=0.5, timeout_s=5.0, gate=True, confirming_failures=2, params=params)
    tests = build_request_checks(host, get_router_url(host.cluster, host.node), health) if router.is_relay else ()
    return build_process_check(confirmed_by=(name,)), health, *tests


PROGRAM = Program(
    kind=RELAY,
    build_specs=_build_specs,
    rollout=RolloutRules(lambda *_: {}),
    explain_exit=explain_by_last_message,
    checks=(
        PROCESS,
        CheckDescription(
            name="health",
            create=RelayHealthCheck,
            passes_if="each relay process accepts a cluster state update and reports its request counts, "
            "or is [busy](../explanation/relay.md#overload)",
        ),
    ),
)
