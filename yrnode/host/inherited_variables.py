"""Variables that a component does not get, or should not get: from a shell, a Kubernetes service, or `env_from`."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from yrnode.host.environment import locate_variable
from yrnode.host.host import Host
from yrnode.model.errors import UsageError
from yrnode.model.spec import ComponentSpec

REPORTED_PREFIXES = ("ETCD_", "ETCDCTL_", "VLLM_", "HCCL_", "DS_", "YR_", "HF_", "GLOO_", "PYTORCH_", "OMP_")
"""Variables that a user may expect to be passed on."""
_VLLM_PORT = "VLLM_PORT"
_NIXL_TIMEOUT = "VLLM_NIXL_ABORT_REQUEST_TIMEOUT"
_MOONCAKE_TIMEOUT = "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT"


def describe_inherited_variables(host: Host, specs: Collection[ComponentSpec]) -> list[str]:
    """One line for each group of variables without effect. Only their names: a value may be a secret."""
    used = {name for spec in specs for name in spec.env}
    lines = []
    dropped = sorted(name for name in host.caller_env if name.startswith(REPORTED_PREFIXES) and name not in used)
    if dropped:
        advice = "write what a rank needs into env or env_from"
        lines.append(f"variables of yrnode's own environment are dropped: {', '.join(dropped)}; {advice}")
    for_etcd = sorted(name for name in host.engine_env if name.startswith(("ETCD_", "ETCDCTL_")))
    if for_etcd:
        effect = "ranks and the router get it, etcd does not: its settings are in etcd of the cluster file"
        lines.append(f"env_from sets {', '.join(for_etcd)}: {effect}")
    if any(map(_has_only_nixl_timeout, specs)):
        lines.append(f"{_NIXL_TIMEOUT} has no effect on Mooncake; set {_MOONCAKE_TIMEOUT} to the same value")
    return lines


def _has_only_nixl_timeout(spec: ComponentSpec) -> bool:
    uses_mooncake = any('"Mooncake' in word for word in spec.argv)
    return uses_mooncake and _NIXL_TIMEOUT in spec.env and _MOONCAKE_TIMEOUT not in spec.env


def reject_service_link(host: Host, group: str, env: Mapping[str, str]) -> None:
    """UsageError if a rank's VLLM_PORT is not a number: vLLM would exit. Kubernetes sets one for a service `vllm`."""
    value = env.get(_VLLM_PORT)
    if value is None or value.isdecimal():
        return
    from_script = host.engine_env.get(_VLLM_PORT) == value
    source = locate_variable(_VLLM_PORT, host.cluster.env_from) if from_script else f"groups.{group}.env"
    advice = f"remove it, or write unset: [{_VLLM_PORT}] in groups.{group}"
    raise UsageError(f'{source}: {_VLLM_PORT} is "{value}", which vLLM refuses: it must be a port; {advice}')
