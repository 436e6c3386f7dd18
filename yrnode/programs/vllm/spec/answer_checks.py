"""The checks of a rank for wrong and slow answers. Only wrong ones restart it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import replace

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.routed_groups import build_router_layout
from yrnode.model.check_params import AnswersParams, EnginesParams, PromptParams, SpeedParams
from yrnode.model.derived import derive_once
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.programs.vllm.spec.decode_ranks import is_prefill_group

MIN_PERIOD_S = 30.0
TIMEOUT_S = 30.0


def build_answer_checks(cluster: Cluster, spec: ComponentSpec, canary: CheckSpec) -> Iterator[CheckSpec]:
    """Build the checks of a rank's responses. `canary`: it has the address of the rank."""
    prompts = canary.get_params(PromptParams)
    name = prompts["group"]
    group = cluster.groups[name]
    size = layout.get_data_parallel_size(group)
    has_own_servers = group.mode != "headless"
    is_prefill = is_prefill_group(group)
    params: PromptParams = {**prompts, "is_prefill": is_prefill}
    role = " (decode)" if params["is_decode"] else " (prefill)" if is_prefill else ""
    node = _index_servers(group, name)[spec.name]
    answers = AnswersParams(
        **params,
        weights=group.model + role,
        nodes=len(layout.list_group_nodes(group)) // group.nodes_per_rank if has_own_servers else 1,
        uses_external_cache=spec.uses_external_cache,
        shares_cache=spec.uses_external_cache and (group.ranks[node] if has_own_servers else size) > 1,
    )
    speed = SpeedParams(
        **params,
        command=hashlib.sha256(repr(spec.argv).encode()).hexdigest()[:12],
        replicas=_list_other_replicas(cluster, name),
    )
    report = CheckSpec(
        "answers",
        # In lockstep each probe delays all ranks, so a large group gets one a second.
        period_s=max(MIN_PERIOD_S, size),
        timeout_s=TIMEOUT_S,
        failure_threshold=1,
        triggers_restart=False,
        depends_on=("canary",),
        off_reason=canary.off_reason or ("an encoder gives no answers" if params["is_encoder"] else None),
    )
    yield replace(report, triggers_restart=True, is_signal=True, params=answers)
    yield replace(report, name="speed", params=speed)
    yield replace(report, name="template", params={**params, **EnginesParams(ranks=())})


@derive_once
def _list_other_replicas(cluster: Cluster, name: str) -> tuple[str, ...]:
    return tuple(filter(name.__ne__, build_router_layout(cluster).get_pool(name)))


@derive_once
def _index_servers(group: Group, name: str) -> dict[str, str]:
    """Return the node of each server."""
    return {server.name: server.node for server in layout.list_group_servers(name, group)}
