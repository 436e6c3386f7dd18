"""Variables of yrnode's own environment that no component gets."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.host.host import Host
from yrnode.model.spec import ComponentSpec

REPORTED_PREFIXES = ("ETCD_", "ETCDCTL_", "VLLM_", "HCCL_", "DS_", "YR_", "HF_", "GLOO_", "PYTORCH_", "OMP_")
"""Variables that a user may expect to be passed on."""


def describe_dropped_variables(host: Host, specs: Collection[ComponentSpec]) -> list[str]:
    """Only their names: a value may be a secret."""
    used = {name for spec in specs for name in spec.env}
    dropped = sorted(name for name in host.caller_env if name.startswith(REPORTED_PREFIXES) and name not in used)
    advice = "write what a rank needs into env or env_from"
    return [f"variables of yrnode's own environment are dropped: {', '.join(dropped)}; {advice}"] if dropped else []
