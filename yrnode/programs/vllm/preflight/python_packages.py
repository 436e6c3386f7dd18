"""Check that the ranks' Python has a vLLM that reads their variables, and a transformers that knows their model."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.arguments import merge_rank_env
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, Query, run_query
from yrnode.programs.base.spec.python_programs import find_python_command
from yrnode.programs.vllm.preflight import model_files
from yrnode.programs.vllm.spec.vllm_python import group_by_installation

QUERY = Query(Path(__file__).with_name("packages_query.py"), "describe_packages")
NAME = "ranks' Python"
VLLM = "vllm"
TRANSFORMERS = "transformers"
FIRST_WITH_GLM5 = "5.2.0"
VARIABLES = "variables of vLLM"
_VLLM_VARIABLE = re.compile(r"VLLM_\w+")
"""Other variables may be for CANN or a library, whose source cannot be searched."""


@dataclass(frozen=True)
class InstalledPackages:
    """The packages in the ranks' Python. `model_types`: GLM-5's, if transformers has it."""

    versions: Mapping[str, str | None]
    model_types: Sequence[str] = ()
    ignored_variables: Sequence[str] = ()


def check_python_packages(context: PreflightContext) -> list[Finding]:
    batches = group_by_installation(context.select_specs("rank"))
    found = dict.fromkeys(finding for ranks in batches for finding in _check_installation(context, ranks))
    return list(found) or [Finding.not_applicable(NAME, "no rank on this node")]


def read_packages(rank: ComponentSpec, variables: Sequence[str] = ()) -> InstalledPackages | None:
    """Query the packages of the rank's Python, or return None if that is not known. Raises NoResult."""
    python = find_python_command(rank.program, rank.env)
    if not python:
        return None
    return InstalledPackages(**run_query(QUERY, python, rank, model_types=[model_files.GLM5], variables=variables))


def _check_installation(context: PreflightContext, ranks: Sequence[ComponentSpec]) -> list[Finding]:
    cluster = context.host.cluster
    tables = (merge_rank_env(cluster, cluster.groups[r.group or ""], context.host.node, r.rank or 0) for r in ranks)
    variables = sorted({name for table in tables for name in table if _VLLM_VARIABLE.fullmatch(name)})
    try:
        installed = read_packages(ranks[0], variables)
    except NoResult as e:
        return [Finding.warning(NAME, str(e), "the versions of its packages", "see bin.vllm, and run it yourself")]
    if installed is None:
        return [Finding.not_applicable(NAME, "bin.vllm is not a Python program")]
    models = {Path(cluster.groups[rank.group or ""].model) for rank in ranks}
    found = [_evaluate_vllm(installed, os.path.basename(ranks[0].program[-1]) == "vllm")]
    if installed.ignored_variables and installed.versions.get(VLLM):
        found.append(_describe_ignored_variables(installed))
    if any(model_files.is_glm5(model_files.load_model_config(path)) for path in models if path.is_absolute()):
        found.append(_evaluate_transformers(installed))
    return found


def _evaluate_vllm(installed: InstalledPackages, is_required: bool) -> Finding:
    if version := installed.versions.get(VLLM):
        return Finding.ok(VLLM, version)
    if not is_required:
        return Finding.not_applicable(VLLM, "bin.vllm is another program, and its Python has no vllm")
    return Finding.warning(VLLM, "not installed", "an installed vllm", "install it beside bin.vllm")


def _describe_ignored_variables(installed: InstalledPackages) -> Finding:
    names = (VLLM, "vllm-ascend")
    releases = " with ".join(f"{name} {version}" for name in names if (version := installed.versions.get(name)))
    message = f"{releases} ignores {', '.join(installed.ignored_variables)}"
    advice = "remove each from env, and see the release's notes for a flag or a key of additional-config in its place"
    return Finding.warning(VARIABLES, message, "", advice)


def _evaluate_transformers(installed: InstalledPackages) -> Finding:
    version = installed.versions.get(TRANSFORMERS)
    needed = f"one that has GLM-5, such as {FIRST_WITH_GLM5}"
    advice = f"pip install transformers=={FIRST_WITH_GLM5} --no-deps --force-reinstall, in the ranks' Python"
    if model_files.GLM5 in installed.model_types:
        return Finding.ok(TRANSFORMERS, version or "unknown version", needed)
    # This requirement is from a guide. If it holds, vLLM's own check of the group fails.
    return Finding.warning(TRANSFORMERS, version or "not installed", needed, advice)
