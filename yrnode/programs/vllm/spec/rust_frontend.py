"""Choose between vLLM's Rust frontend and the relay's middleware, because that frontend rejects `--middleware`."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config.arguments import merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.layout import Server

VARIABLE = "VLLM_USE_RUST_FRONTEND"
OFF = "0"


def replaces_middleware(cluster: Cluster, server: Server, env: Mapping[str, str]) -> bool:
    """Whether a server behind a relay runs with the Rust frontend, and so without the middleware."""
    return is_turned_on(cluster, server, env) and not needs_middleware(cluster, server.group)


def is_turned_on(cluster: Cluster, server: Server, env: Mapping[str, str]) -> bool:
    """Whether the cluster file itself selects the Rust frontend. `env`: that of the server, after `env_from`."""
    own = merge_rank_env(cluster, cluster.groups[server.group], server.node, server.first_rank)
    return VARIABLE in own and bool(parse_value(env))


def needs_middleware(cluster: Cluster, group: str) -> bool:
    """Whether the group is prefill or decode.

    These need it for the handoff, or behind a proxy against wrong responses.
    """
    router = cluster.router
    return router is not None and group in (*router.prefill_groups, *router.decode_groups)


def parse_value(env: Mapping[str, str]) -> int | None:
    """Read the variable as vLLM does. Return None for `auto`, and for a value that vLLM rejects."""
    try:
        return int(env.get(VARIABLE, OFF))
    except ValueError:
        return None


def turn_off(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with the Rust frontend turned off.

    An unset variable stays so: that means off, and vLLM 0.18 can be set to reject variables that it lacks.
    """
    return {**env, VARIABLE: OFF} if VARIABLE in env else dict(env)
