"""Which pages of other origins the servers of a group admit."""

from __future__ import annotations

from yrnode.config.arguments import merge_rank_args, parse_flags
from yrnode.config.group import CONFIG_FLAG, Group
from yrnode.config.layout import Server
from yrnode.relay.protocol.messages import CorsRules


def read_cors_rules(server: Server, group: Group) -> CorsRules | None:
    """Return None unless the cluster file has all of the rules.

    Without `allowed-origins`, vLLM 0.26 admits every origin, and 0.32 none.
    """
    flags = parse_flags(merge_rank_args(group, server.node, server.first_rank))
    origins = _read_texts(flags.get("allowed-origins"))
    methods = _read_texts(flags.get("allowed-methods", ["*"]))
    headers = _read_texts(flags.get("allowed-headers", ["*"]))
    if origins is None or methods is None or headers is None or CONFIG_FLAG in flags or "middleware" in flags:
        return None
    return CorsRules(
        origins=origins, methods=methods, headers=headers, allows_credentials="allow-credentials" in flags
    )


def _read_texts(value: object) -> list[str] | None:
    """Return a list of JSON strings, or None for any other value."""
    return value if isinstance(value, list) and all(isinstance(item, str) for item in value) else None
