"""Proxies in the environments of components. A rank may need one for downloads, yrnode's own traffic bypasses it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from yrnode.config.cluster import Cluster
from yrnode.model.derived import derive_once
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.host import Host

PROXY_VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "grpc_proxy")
"""The names in lower case. The same names in upper case count too."""
NO_PROXY_VARIABLES = ("no_proxy", "NO_PROXY")


def bypass_proxies(cluster: Cluster, env: Mapping[str, str]) -> dict[str, str]:
    """Return `env` with all nodes of the cluster and this host added to its no_proxy lists."""
    hosts = [host.strip() for name in NO_PROXY_VARIABLES for host in env.get(name, "").split(",")]
    # A star has an effect only if it is alone in the list.
    return {**env, **dict.fromkeys(NO_PROXY_VARIABLES, "*" if "*" in hosts else _add_nodes(cluster, *hosts))}


@derive_once
def _add_nodes(cluster: Cluster, *hosts: str) -> str:
    nodes = (node.address for node in cluster.nodes.values())
    return ",".join(dict.fromkeys([*filter(None, hosts), "127.0.0.1", "localhost", "::1", *nodes]))


def find_proxy_variables(env: Iterable[str]) -> list[str]:
    """Return the names of the proxy variables in `env`."""
    return sorted(name for name in env if name.lower() in PROXY_VARIABLES)


def describe_proxy_variables(host: Host, specs: Iterable[ComponentSpec]) -> list[str]:
    """Return which components get a proxy, and which do not. Without the values, which may contain a password."""
    specs = list(specs)
    kept = {spec.name: find_proxy_variables(spec.env) for spec in specs}
    lines = []
    if own := find_proxy_variables(host.caller_env):
        # A component may still get such a variable from env_from or the cluster file.
        names = ", ".join(name for name, variables in kept.items() if not set(own) <= set(variables))
        if names:
            lines.append(f"proxy variables of yrnode's own environment are dropped for {names}: {', '.join(own)}")
    for spec in specs:
        if kept[spec.name]:
            bypassed = next((spec.env[name] for name in NO_PROXY_VARIABLES if name in spec.env), "")
            scope = f"not for {bypassed}" if bypassed else "for every address, also this cluster's own"
            lines.append(f"{spec.name} has a proxy ({', '.join(kept[spec.name])}), {scope}")
    return lines
