"""Warn of the requests that fail if prefill and decode have no relay."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.config import proxy_hazards
from yrnode.config.cluster import Cluster
from yrnode.programs.base.preflight.finding import Finding

NAME = "router's responses"


def check_proxy(cluster: Cluster) -> Iterator[Finding]:
    hazards = proxy_hazards.find_proxy_hazards(cluster)
    if hazards.lacks_relay:
        yield Finding.warning(NAME, proxy_hazards.BARE_PROXY, advice=proxy_hazards.BARE_PROXY_ADVICE)
