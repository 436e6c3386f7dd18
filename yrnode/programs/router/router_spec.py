"""The router of this node: the sample proxy of vLLM Ascend, vllm-router, or a custom command."""

from __future__ import annotations

import re
import site
import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from yrnode.config.arguments import format_arguments, merge_rank_args, merge_rank_env
from yrnode.config.cluster import CheckSettings, Cluster
from yrnode.config.layout import (
    get_head_node,
    get_inner_router_url,
    get_router_health,
    get_router_host,
    is_encoder_group,
    list_backends,
    list_router_groups,
)
from yrnode.config.routed_groups import build_router_layout, list_answering_groups, list_ordinary_groups
from yrnode.config.router import Router
from yrnode.model.check_params import HttpParams, RouterTestParams, ServerParams
from yrnode.model.errors import UsageError
from yrnode.model.layout import ROUTER, RouterLayout
from yrnode.model.lifecycle import Tier
from yrnode.model.routing import Role
from yrnode.model.spec import CheckSpec, ComponentSpec, RequiredPort
from yrnode.process.paths import read_text
from yrnode.programs.base.process_check import build_process_check
from yrnode.programs.base.spec import environment, proxy_variables
from yrnode.programs.base.spec.account import build_login_variables, find_account_or_default
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.python_programs import find_interpreter
from yrnode.programs.router.ascend_proxy import AscendProxy, ReplicaAscendProxy
from yrnode.programs.router.client_keys import list_client_keys
from yrnode.programs.router.proxy_keys import add_key_gate
from yrnode.programs.router.router_api import RouterClient, build_headers
from yrnode.programs.router.vllm_router import VllmRouter, count_engines
from yrnode.programs.vllm.spec import rank_spec
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.programs.vllm.spec.decode_ranks import is_decode_group

NAME = ROUTER
DEFAULT_USER = "yrnode-router"
"""The user that the packages create for it."""
BACKEND_POLL_PERIOD_S = 1
"""How often the sample proxy applies changes of its backends. Its default of 10 s delays a restart."""
PROXY_START_TIMEOUT_S = 300.0
"""Some releases of the sample proxy import vLLM, which can take minutes from a cold disk."""
_IMPORT = re.compile(r"^(?:import|from(?= [\w.]+ import )) (\w+)", re.MULTILINE)
KEY_VARIABLE = "OPENAI_API_KEY"
PROMETHEUS_PORT = 29000
"""The default of vllm-router, which does not start if the port is in use."""
NO_BREAKER_FLAG = "disable-circuit-breaker"


def find_node_router(host: Host) -> Router | None:
    """Return the router if this node runs one."""
    router = host.cluster.router
    return router if router and host.node in router.all_nodes else None


def find_foreign_router(host: Host) -> Router | None:
    """Return this node's router if it is another program than the relay."""
    router = find_node_router(host)
    return router if router and not router.is_relay else None


def find_program(host: Host, router: Router) -> tuple[str, tuple[str, ...]]:
    """Return the key of the cluster file that names the router's program, and its command."""
    programs = host.cluster.bin
    if router.is_sample_proxy:
        return "bin.python", programs.python or (_choose_python(host, router),)
    if router.kind == "vllm-router":
        return "bin.vllm_router", programs.vllm_router
    return "router.argv", router.argv or ()


def _choose_python(host: Host, router: Router) -> str:
    """Choose the Python that runs the sample proxy. vLLM depends on the sample proxy's packages, and yrnode does not.

    If yrnode's environment has all that the script imports, its Python is kept: the router's user may be unable to
    run vLLM's.
    """
    added = environment.expand_variables(router.env, host.engine_env).get("PYTHONPATH", "")
    script = router.script or Path()
    paths = [str(script.parent), *filter(None, added.split(":")), *site.getsitepackages()]
    names = _list_imports(script)
    packages = names.union(*(_list_imports(script.parent / f"{name}.py") for name in names))
    if packages and all(PathFinder.find_spec(package, paths) for package in packages):
        return "python3"
    program = environment.find_program(host.cluster.bin.vllm, host.engine_env)
    return find_interpreter(program, host.engine_env) or "python3"


def _list_imports(file: Path) -> set[str]:
    return set(_IMPORT.findall(read_text(file))) - sys.stdlib_module_names


def build_spec(host: Host, router: Router) -> ComponentSpec:
    cluster = host.cluster
    key, command = find_program(host, router)
    if not command:
        raise UsageError(f"{key}: it is missing; set the router's command")
    program = environment.find_program(command, host.engine_env)
    account = find_account_or_default(router.user, DEFAULT_USER, host.directories.state_dir)
    login = build_login_variables(account, host.get_working_dir(NAME))
    env = environment.prepend_program_dir({**host.engine_env, **login, **_build_variables(host, router)}, program)
    script = [str(router.script)] if router.is_sample_proxy else []
    url = get_inner_router_url(cluster, host.node)
    spec = ComponentSpec(
        NAME,
        "router",
        Tier.ROUTER,
        (
            *program,
            *script,
            *format_arguments(_derive_arguments(host, router) | router.args | _derive_relay_arguments(host, router)),
        ),
        proxy_variables.bypass_proxies(cluster, environment.expand_variables(router.env, env)),
        host.get_working_dir(NAME),
        host.get_log_file(NAME),
        start_timeout_s=PROXY_START_TIMEOUT_S if router.is_sample_proxy else ComponentSpec.start_timeout_s,
        checks=_build_checks(host, router, url),
        required_ports=tuple(_list_required_ports(host, router)),
        url=url,
        starts_without=(Tier.CACHE,),
        account=account,
        needs_many_files=True,
        program_length=len(program),
        is_gateway=router.kind == "vllm-router" and _needs_gateway(build_router_layout(cluster)),
    )
    spec = add_key_gate(spec, cluster, router, host.engine_env)
    if not _turns_breaker_off(router):
        return spec
    return replace(spec, argv=(*spec.argv, f"--{NO_BREAKER_FLAG}"))


def _build_checks(host: Host, router: Router, url: str) -> tuple[CheckSpec, ...]:
    params = HttpParams(url=url + get_router_health(router))
    if router.kind == "vllm-router":
        params["headers"] = build_headers(_find_key(host.cluster, host.engine_env))
    health = CheckSpec("health", period_s=2.0, timeout_s=5.0, gate=True, params=params)
    return build_process_check(confirmed_by=("health",)), health, *build_request_checks(host, url, health)


def build_request_checks(host: Host, url: str, gate: CheckSpec) -> tuple[CheckSpec, ...]:
    """Build the checks that send requests through the router, once `gate` has passed."""
    layout = build_router_layout(host.cluster)
    by_group = list_completion_params(host, url)
    completion = CheckSpec(
        "completion",
        period_s=rank_spec.ROUTER_TEST_PERIOD_S,
        timeout_s=4.0,
        failure_threshold=2,
        is_signal=True,
        depends_on=(gate.name,),
        off_reason=find_prompt_hazard(host.cluster) or None,
        params=RouterTestParams(**next(iter(by_group.values())), groups=by_group, follows_groups=layout.is_relay),
    )
    if not layout.models:
        return (completion,)
    # The ranks distinguish these requests from those of clients by the period of `completion`.
    period_s = (host.cluster.checks.get("router.completion") or CheckSettings()).period or completion.period_s
    return completion, replace(completion, name="models", period_s=period_s, is_signal=False, triggers_restart=False)


def find_prompt_hazard(cluster: Cluster) -> str:
    """Return why a request through the router would reach a decode rank as an ordinary prompt, or an empty string."""
    router = cluster.router
    if router is None or router.kind == "command":
        return ""
    prompted = (*router.prefill_groups, *list_ordinary_groups(cluster))
    name = next((name for name in prompted if is_decode_group(cluster.groups[name])), None)
    return (
        f"the router sends prompts to decode group {name}; correct router.prefill and router.decode" if name else ""
    )


def _list_required_ports(host: Host, router: Router) -> Iterable[RequiredPort]:
    key = "router.relay.router_port" if router.relay else "router.port"
    yield RequiredPort(get_router_host(host.cluster, router, host.node), router.own_port, key)
    if address := find_metrics_address(router):
        yield RequiredPort(*address, "router.args.prometheus-port")


def find_metrics_address(router: Router) -> tuple[str, int] | None:
    port = str(router.args.get("prometheus-port", PROMETHEUS_PORT))
    host = str(router.args.get("prometheus-host", "127.0.0.1"))
    return (host, int(port)) if router.kind == "vllm-router" and port.isdecimal() else None


def _derive_arguments(host: Host, router: Router) -> dict[str, Any]:
    """Return the arguments that follow from the cluster file. The `args` of the router override them."""
    address = {"host": host.address, "port": str(router.port)}
    if router.is_sample_proxy:
        poll = {"waiting-retry-interval": str(BACKEND_POLL_PERIOD_S)} if router.kind == "ascend-proxy" else {}
        return {**address, **_list_initial_backends(host, router), **poll}
    if router.kind == "vllm-router":
        # It starts without backends. It needs --enable-igw to add prefill and decode later, or to route by model.
        return {**address, "enable-igw": True} if _needs_gateway(build_router_layout(host.cluster)) else address
    return {}


def _turns_breaker_off(router: Router) -> bool:
    """Whether yrnode turns off the circuit breaker of vllm-router. It does not if `args` configure the breaker.

    The relay repeats requests that get status 500, so a few bad ones would keep the breaker open for all clients.
    """
    is_configured = any(flag == NO_BREAKER_FLAG or flag.startswith("cb-") for flag in router.args)
    return router.kind == "vllm-router" and not is_configured


def _derive_relay_arguments(host: Host, router: Router) -> dict[str, Any]:
    """Return the router's arguments behind a relay.

    With retries of its own, the router would give a poison request to every replica.
    """
    if router.kind == "command":
        return {}
    no_retries = {"max-retries": "1"} if router.is_sample_proxy else {"disable-retries": True}
    return {"host": get_router_host(host.cluster, router, host.node), "port": str(router.own_port), **no_retries}


def _needs_gateway(layout: RouterLayout) -> bool:
    return bool(layout.decode or layout.models)


def _list_initial_backends(host: Host, router: Router) -> dict[str, Any]:
    """List all backends, because a sample proxy cannot start without any."""
    backends = [(backend.role, urlsplit(backend.url)) for backend in list_backends(host.cluster)]
    if any(url.scheme != "http" or url.path for _, url in backends):
        raise UsageError(f"router.kind: {router.kind} reaches servers by plain http without a path; use vllm-router")
    args: dict[str, Any] = {}
    for role, flag in ((Role.PREFILL, "prefiller"), (Role.DECODE, "decoder")):
        urls = [url for backend_role, url in backends if backend_role in (role, Role.REGULAR)]
        args[f"{flag}-hosts"] = tuple(str(url.hostname) for url in urls)
        args[f"{flag}-ports"] = tuple(str(url.port) for url in urls)
    return args


def _build_variables(host: Host, router: Router) -> dict[str, str]:
    # Otherwise the process title overwrites the environment, which contains yrnode's mark.
    env = {"SPT_NOENV": "1"}
    if router.kind == "command":
        return env
    # The sample proxy sends its key to all servers. vllm-router does so only with prefill and decode.
    groups = list_router_groups(host.cluster) if router.is_sample_proxy else router.prefill_groups
    keys = {rank_spec.get_request_settings(host, host.cluster.groups[name])[1] for name in groups} - {""}
    # A key in the cluster file takes precedence, so that no script can make a stored revision invalid.
    keys = keys - {host.engine_env.get(API_KEY_VARIABLE)} or keys
    if len(keys) > 1:
        raise UsageError(f"router.kind: {router.kind} has only one API key; set the same key for both groups")
    return {**env, KEY_VARIABLE: keys.pop()} if keys else env


def _find_key(cluster: Cluster, env: Mapping[str, str]) -> str:
    """Return the API key for a vllm-router that validates keys.

    It passes a client's key on, so it has to accept that of the ranks.
    """
    if cluster.router is None or cluster.router.kind != "vllm-router":
        return ""
    group = cluster.groups[list_answering_groups(cluster)[0]]
    # This runs in the event loop, which must not read vLLM's config file.
    head = group, get_head_node(group), 0
    variables = environment.expand_variables(merge_rank_env(cluster, *head), env)
    key = rank_spec.get_api_key(group, merge_rank_args(*head), variables)
    if KEY_VARIABLE in cluster.router.env:
        key = environment.expand_variables(cluster.router.env, env)[KEY_VARIABLE]
    return key if key.isprintable() else ""


def create_client(
    cluster: Cluster,
    layout: RouterLayout,
    http: aiohttp.ClientSession,
    url: str,
    env: Mapping[str, str],
    secret: str = "",
) -> RouterClient | None:
    """Create a client for the API of one router. None without a router, and for one without a known API.

    `layout`: that of the router's own revision. In `cluster`, its groups may run other ones. `env`: after the
    scripts of `env_from`. `secret`: the credential of this node.
    """
    router = cluster.router
    if router is None or router.is_relay or not router.has_managed_backends:
        return None
    if router.kind == "ascend-proxy":
        own_urls = {backend.url for backend in list_backends(cluster)}
        return (AscendProxy if router.prefill else ReplicaAscendProxy)(http, url, layout.replicas, own_urls, secret)
    models = {}
    for name in list_router_groups(cluster):
        group = cluster.groups[name]
        models[name] = (
            rank_spec.get_served_name(group, merge_rank_args(group, get_head_node(group), 0)) or group.model
        )
    key = _find_key(cluster, env)
    return VllmRouter(http, url, models if _needs_gateway(layout) else {}, count_engines(router), key, secret)


def list_completion_params(host: Host, url: str) -> dict[str, ServerParams]:
    """Return the parameters of a completion through the router, for each group that gives answers."""
    params = {}
    for name in list_answering_groups(host.cluster):
        group = host.cluster.groups[name]
        model, key = rank_spec.get_request_settings(host, group)
        key = key or _find_key(host.cluster, host.engine_env)
        key = key or min(list_client_keys(host.cluster, name, host.engine_env), default="")
        params[name] = ServerParams(url=url, model=model, key=key, is_encoder=is_encoder_group(group))
    return params
