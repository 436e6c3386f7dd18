"""The checks of the relay's middleware in a rank."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import partial

from yrnode.config.cluster import Cluster
from yrnode.model.check_params import HandoffParams, PromptParams, ResumeParams
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.programs.vllm.spec.decode_ranks import is_prefill_group

_build_proof = partial(CheckSpec, timeout_s=120.0, failure_threshold=1, gate=True, triggers_restart=False)


def build_relay_checks(cluster: Cluster, spec: ComponentSpec, canary: CheckSpec) -> Iterator[CheckSpec]:
    prompts = canary.get_params(PromptParams)
    group = prompts["group"]
    is_first_stage = spec.hands_off and cluster.router is not None and group in cluster.router.prefill_groups
    params: ResumeParams = {
        **prompts,
        "is_prefill": is_first_stage or is_prefill_group(cluster.groups[group]),
        "working_dir": str(spec.working_dir),
        "hands_off": spec.hands_off,
    }
    if not spec.hands_off:
        yield _build_proof(
            "resume", period_s=5.0, depends_on=("canary",), off_reason=canary.off_reason, params=params
        )
        return
    command = hashlib.sha256(repr((spec.argv, sorted(spec.env.items()))).encode()).hexdigest()
    handoff: HandoffParams = {**params, "command": command}
    yield _build_proof("handoff", period_s=2.0, depends_on=("canary",), params=handoff)
    yield _build_proof("resume", period_s=5.0, depends_on=("handoff",), params=params)
    yield CheckSpec(
        "release", period_s=10.0, timeout_s=15.0, triggers_restart=False, depends_on=("handoff",), params=handoff
    )
