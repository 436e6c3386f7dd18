"""The simulated processes of a node: one datasystem worker, and one rank of each serving group."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yrnode.model.lifecycle import Tier
from yrnode.model.spec import CheckSpec, ComponentSpec

GROUP, CACHE = "serve", "cache"
COUPLED = "decode"
"""A second serving group, which restarts with the first one. Only some clusters have it."""
GATE = CheckSpec("gate", period_s=1.0, timeout_s=1.0, gate=True, runs_when_ready=False)
ACTS = CheckSpec("acts", period_s=1.0, timeout_s=1.0, failure_threshold=1)
ENGINE = CheckSpec("engine", period_s=1.0, timeout_s=1.0, failure_threshold=1, is_signal=True, host_only=True)
"""Sees a frozen process within its period, but restarts nothing by itself."""
RING = CheckSpec("ring", period_s=1.0, timeout_s=1.0, failure_threshold=1, triggers_restart=False)
START_TIMEOUT_S = {"worker": 60.0, "rank": 120.0}


def get_group(component: str) -> str:
    return CACHE if component == "worker" else component.split("/")[1]


def create_spec(name: str, kind: str, tier: Tier, **groups: Any) -> ComponentSpec:
    here, timeout_s = Path("/"), START_TIMEOUT_S[kind]
    fields = {"keeps_state_in_etcd": tier is Tier.CACHE, **groups}
    return ComponentSpec(
        name, kind, tier, (), {}, here, here, start_timeout_s=timeout_s, checks=(GATE, ACTS, ENGINE, RING), **fields
    )


@dataclass
class Process:
    """`generation`: of its group. `state`: starting, stuck, serving, hung or exited. `number`: unique in the cluster.
    `ring`: the data ID with which a worker has registered. `revision`: of the cluster file that it runs."""

    generation: int
    state: str = "starting"
    ring: str = ""
    number: int = 0
    revision: str = ""
