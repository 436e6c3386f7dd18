"""Check the interfaces and addresses that ranks use, and their timeout."""

from __future__ import annotations

import math
from collections.abc import Mapping

from yrnode.config.local_node import Interfaces, list_interfaces
from yrnode.model.check_params import StallParams
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.network import NAME, compare_timeout
from yrnode.programs.vllm.spec.network import INTERFACES

ADDRESS_VARIABLES = ("HCCL_IF_IP", "VLLM_HOST_IP")


def check_network_variables(context: PreflightContext) -> list[Finding]:
    envs = {rank.name: rank.env for rank in context.specs if rank.group}
    return evaluate_network_variables(envs, list_interfaces())


def evaluate_network_variables(envs: Mapping[str, Mapping[str, str]], interfaces: Interfaces) -> list[Finding]:
    """Find interfaces and addresses in the variables of ranks that this host does not have."""
    addresses = {address for owned in interfaces.values() for address in owned}
    ranks_by_problem: dict[str, list[str]] = {}
    for rank, env in envs.items():
        for variable in (*INTERFACES, *ADDRESS_VARIABLES):
            value = env.get(variable, "")
            if variable in ADDRESS_VARIABLES:
                exists = value in addresses or value.startswith("127.")
            else:
                # Lists and exclusions are not checked. HCCL also accepts a prefix.
                is_name = value != NIC_PLACEHOLDER and not set(value) & set(",=^:")
                exists = not is_name or any(name.startswith(value) for name in interfaces)
            if value and not exists:
                ranks_by_problem.setdefault(f"{variable} is {value}", []).append(rank)
    needed = "an interface or address of this host"
    advice = "correct it in env"
    messages = (
        f"{p}, which this host does not have, for {', '.join(ranks)}" for p, ranks in ranks_by_problem.items()
    )
    return [Finding.start_blocker(NAME, message, needed, advice) for message in messages]


def check_stall_timeout(context: PreflightContext) -> list[Finding]:
    stalls = (spec.get_params("progress", StallParams).get("stall_timeout_s", math.inf) for spec in context.specs)
    return compare_timeout(context, "the stall_timeout of rank.progress", min(stalls, default=math.inf))
