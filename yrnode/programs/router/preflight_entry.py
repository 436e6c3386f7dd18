"""Warn of an entry that clients pass without the API key, and of a key that other users can read."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.config.entry_access import CLOSING, OPEN_ENTRY
from yrnode.config.layout import list_router_groups
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.router.client_keys import list_client_keys
from yrnode.programs.vllm.spec.api_key import API_KEY_FLAG, API_KEY_VARIABLE

NAME = "entry"


def check_entry(context: PreflightContext, *, guards_by_default: bool) -> Iterator[Finding]:
    cluster = context.host.cluster
    router = cluster.router
    if router is None:
        return
    has_key = any(list_client_keys(cluster, name, context.host.engine_env) for name in list_router_groups(cluster))
    if router.guard is None and (not guards_by_default or (has_key and router.relay is None)):
        yield Finding.warning(NAME, OPEN_ENTRY, advice=f"{CLOSING}; false keeps it open without this warning")
    if names := [spec.name for spec in context.specs if f"--{API_KEY_FLAG}" in spec.argv]:
        message = f"every user of this host can read the API key in the command line of {', '.join(names)}"
        yield Finding.warning(NAME, message, advice=f"remove {API_KEY_FLAG}, and give the ranks {API_KEY_VARIABLE}")
