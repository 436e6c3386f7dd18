"""Build the JSON of `GET /npus` from the reports of the nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

from yrnode.model.npu import NodeNpus

if TYPE_CHECKING:
    from yrnode.interface.npus import NpuJson, NpusJson


def build_npus(reports: Mapping[str, NodeNpus | str]) -> NpusJson:
    """Build the JSON of `GET /npus`. `reports`: by node, its report or why there is none."""
    npus: NpusJson = {"nodes": {}, "missing_nodes": {}}
    for node, report in sorted(reports.items()):
        if isinstance(report, str):
            npus["missing_nodes"][node] = report
        elif report.age_s is not None:
            devices = [cast("NpuJson", vars(device)) for device in report.devices]
            npus["nodes"][node] = {"age_s": round(report.age_s, 1), "devices": devices}
    return npus
