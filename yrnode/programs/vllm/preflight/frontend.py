"""Report what follows if a rank behind a relay is set to use vLLM's Rust frontend."""

from __future__ import annotations

from yrnode.config import layout
from yrnode.config.layout import Server
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.spec.decode_ranks import list_group_connectors
from yrnode.programs.vllm.spec.rank_spec import build_environment, get_request_settings
from yrnode.programs.vllm.spec.rust_frontend import VARIABLE, is_turned_on, needs_middleware, parse_value

NAME = "Rust frontend"
_CONFLICT = "the Rust frontend rejects the relay's middleware"


def check_rust_frontend(context: PreflightContext) -> list[Finding]:
    host = context.host
    if not layout.resumes_streams(host.cluster):
        return []
    found = (_check_server(host, server) for server in layout.list_node_servers(host.cluster, host.node))
    return list(dict.fromkeys(filter(None, found)))


def _check_server(host: Host, server: Server) -> Finding | None:
    env = build_environment(host, server, server.name, host.cluster.bin.vllm)
    if parse_value(env) == 0:
        return None
    group = server.group
    is_needed = needs_middleware(host.cluster, group)
    if not is_turned_on(host.cluster, server, env):
        message = f"{VARIABLE} is changed to 0 for group {group}, because {_CONFLICT}"
        alternative = "" if is_needed else ", or to 1 to serve without the middleware"
        return Finding.warning(NAME, message, advice=f"set it to 0 in groups.{group}.env{alternative}")
    advice = f"remove {VARIABLE} from the cluster file"
    if is_needed:
        return Finding.blocker(NAME, f"{_CONFLICT}, which group {group} needs as prefill or decode", advice=advice)
    cost = "its interrupted streams end with an error, and its stuck requests are not retried"
    # That frontend hashes the blocks itself, so it misses the new keys of `injected/cache_plugin/key_space.py`.
    if any(connector.is_guarded for connector in list_group_connectors(host.cluster.groups[group])):
        cost += "; since vLLM 0.36, it may load the corrupted blocks of a replica that has collapsed"
    # That frontend has no API keys yet. It rejects the flag, but a rank behind a relay gets the variable.
    if get_request_settings(host, host.cluster.groups[group], server)[1]:
        cost += "; with vLLM 0.23, its own ports accept requests without the API key"
    return Finding.warning(NAME, f"{_CONFLICT}, so group {group} runs without it: {cost}", advice=advice)
