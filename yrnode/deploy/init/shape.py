"""Spread a replica over hosts and NPUs: as the operator demands, or else by the size of the weights."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from yrnode.config.limits import MAX_NODE_DEVICES
from yrnode.deploy.init.serve_line import DECODE_CONTEXT_FLAG, ROLE_NAMES, ServeLine
from yrnode.deploy.on_host.survey import Survey
from yrnode.model.errors import UsageError

WEIGHTS_SHARE = 0.75
"""The part of an NPU's memory for weights. The rest is for the KV cache, activations and the driver."""


@dataclass(frozen=True)
class Shape:
    """How one replica is spread over hosts and NPUs. `ranks` and `npus` are counts for each of its hosts."""

    hosts: int
    ranks: int
    npus: int
    tensor_parallel: int
    nodes_per_rank: int
    note: str


def choose_shape(surveys: Sequence[Survey], line: ServeLine) -> Shape:
    """Choose the shape of one group, so that it fits the smallest of the surveyed hosts."""
    npus = len(line.devices) or min(survey.npus for survey in surveys)
    npu_bytes = min(survey.npu_bytes for survey in surveys)
    weights = max(survey.weights_bytes for survey in surveys)
    has_experts = surveys[0].has_experts
    if npu_bytes:
        estimate = f"{weights / 2**30:.0f} GB of weights, {npu_bytes / 2**30:.0f} GB on each NPU"
        needed = _round_to_power(weights / (npu_bytes * WEIGHTS_SHARE))
    else:
        estimate = "npu-smi reported no NPU memory on a host"
        needed = npus or 1
    # Experts are spread over all ranks of a replica, so no rank has to span hosts.
    spreads_experts = has_experts and needed > npus > 0
    tensor = line.tensor_parallel or _estimate_tensor_size(line, needed, npus if spreads_experts else needed)
    width = line.count_rank_npus(tensor)
    data = line.data_parallel
    if spreads_experts and not line.is_sized:
        data = data or math.ceil(needed / width)
    npus = _limit_npus(line, npus or width * (data or 1), width, data or 1)
    nodes_per_rank = width // _find_largest_divisor(width, npus)
    fitting = max(1, npus // width)
    data = data or fitting
    ranks = _find_largest_divisor(data, fitting)
    hosts = data // ranks * nodes_per_rank
    if hosts > len(surveys) and line.has_role:
        need = f"{ROLE_NAMES[line.role]} needs {hosts} hosts with {npus} NPUs (data-parallel size {data})"
        advice = "change --hosts or --prefill, or set different parallel sizes in its command"
        raise UsageError(f"{need}, and has {len(surveys)}; {advice}")
    if hosts > len(surveys):
        need = f"a replica needs {hosts} hosts with {npus} NPUs ({estimate})"
        raise UsageError(f"{need}; add more hosts, or pass different parallel sizes, such as --tensor-parallel")
    note = "as given" if line.tensor_parallel else f"estimate: {estimate}"
    if weights > npu_bytes * width * (data if has_experts else 1) > 0:
        note = f"too few NPUs for {estimate}"
    return Shape(hosts, ranks, ranks * width // nodes_per_rank, tensor, nodes_per_rank, note)


def _estimate_tensor_size(line: ServeLine, needed: int, most: int) -> int:
    """Estimate the tensor-parallel size from the NPUs that the weights need.

    Each stage of a pipeline has a part of the weights. Decode context parallelism divides the tensor's NPUs.
    """
    of_stage = _round_to_power(needed / int(line.args.get("pipeline-parallel-size", 1)))
    return max(min(of_stage, most), int(line.args.get(DECODE_CONTEXT_FLAG, 1)))


def _limit_npus(line: ServeLine, npus: int, width: int, data: int) -> int:
    """Return how many NPUs of a host the replica may use, if each of its `data` ranks needs `width`."""
    if line.hosts_per_replica > 1:
        npus = min(npus, math.ceil(width * data / line.hosts_per_replica))
    if line.ranks_per_host:
        npus = min(npus, width * line.ranks_per_host)
    return npus


def _round_to_power(count: float) -> int:
    """Round up to a power of two."""
    return 1 << math.ceil(math.log2(max(1, count)))


def _find_largest_divisor(number: int, most: int) -> int:
    return max(divisor for divisor in range(1, min(most, MAX_NODE_DEVICES) + 1) if number % divisor == 0)
