"""Warn of variables for copies between host and NPU that have no effect in the datasystem's client."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config import npu_copy
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "copying"


def check_npu_copy(context: PreflightContext) -> list[Finding]:
    envs = {spec.name: spec.env for spec in context.select_specs("rank")}
    return evaluate_npu_copy(envs, context.host.cluster.datasystem.huge_pages)


def evaluate_npu_copy(envs: Mapping[str, Mapping[str, str]], huge_pages: bool) -> list[Finding]:
    """`envs`: the variables of each rank."""
    if not envs:
        return [Finding.not_applicable(NAME, "no rank on this node")]
    ranks_by_note: dict[npu_copy.CopyNote, list[str]] = {}
    for rank, env in envs.items():
        for note in npu_copy.describe_unused_settings(env, huge_pages):
            ranks_by_note.setdefault(note, []).append(rank)
    return [
        Finding.warning(NAME, f"{variable} of {', '.join(ranks)}: {problem}", "", advice)
        for (variable, problem, advice), ranks in ranks_by_note.items()
    ] or [Finding.ok(NAME, "every variable has an effect")]
