"""Warn of the requests that fail if prefill and decode have no relay."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.config.bare_proxy import BARE_PROXY, BARE_PROXY_ADVICE, has_bare_proxy
from yrnode.config.cluster import Cluster
from yrnode.programs.base.preflight.finding import Finding

NAME = "router's responses"


def check_proxy(cluster: Cluster) -> Iterator[Finding]:
    if has_bare_proxy(cluster):
        yield Finding.warning(NAME, BARE_PROXY, advice=BARE_PROXY_ADVICE)
