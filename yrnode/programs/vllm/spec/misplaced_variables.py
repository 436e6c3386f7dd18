"""Variables that vLLM rejects or ignores."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from yrnode.model.errors import UsageError
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.environment import locate_variable
from yrnode.programs.base.spec.host import Host

_VLLM_PORT = "VLLM_PORT"
_NIXL_TIMEOUT = "VLLM_NIXL_ABORT_REQUEST_TIMEOUT"
_MOONCAKE_TIMEOUT = "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT"


def describe_ignored_variables(_: Host, specs: Collection[ComponentSpec]) -> list[str]:
    if any(map(_has_only_nixl_timeout, specs)):
        return [f"{_NIXL_TIMEOUT} has no effect on Mooncake; set {_MOONCAKE_TIMEOUT} to the same value"]
    return []


def _has_only_nixl_timeout(spec: ComponentSpec) -> bool:
    uses_mooncake = any('"Mooncake' in word for word in spec.argv)
    return uses_mooncake and _NIXL_TIMEOUT in spec.env and _MOONCAKE_TIMEOUT not in spec.env


def reject_service_link(host: Host, group: str, env: Mapping[str, str]) -> None:
    """Raise UsageError if a rank's VLLM_PORT is not a number: vLLM would exit.

    Kubernetes sets one for a service `vllm`.
    """
    value = env.get(_VLLM_PORT)
    if value is None or value.isdecimal():
        return
    from_script = host.engine_env.get(_VLLM_PORT) == value
    source = locate_variable(_VLLM_PORT, host.cluster.env_scripts) if from_script else f"groups.{group}.env"
    advice = f"remove it, or set unset: [{_VLLM_PORT}] in groups.{group}"
    raise UsageError(f'{source}: {_VLLM_PORT} is "{value}", which vLLM refuses: it must be a port; {advice}')
