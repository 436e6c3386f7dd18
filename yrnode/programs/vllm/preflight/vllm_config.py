"""Report whether the installed vLLM accepts each group of this node: its flags, configuration and connectors."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from yrnode.config.arguments import merge_rank_args
from yrnode.config.group import Group
from yrnode.model.blockers import name_flag_check
from yrnode.model.flag_check import FlagResult
from yrnode.model.redaction import shorten_text
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.preflight.vllm_flags import QUERY, CheckedRank, FlagStage, check_ranks
from yrnode.programs.vllm.spec.vllm_python import VLLM_MODULE, find_module

MAX_MESSAGE_LENGTH = 600
DENSE_MODEL_ERROR = "Non-MoE models do not support external data parallel"


def check_vllm_config(context: PreflightContext, announce: Callable[[str], None]) -> list[Finding]:
    """Let vLLM validate each group's configuration.

    `announce`: called with a line for the operator before the slow import.
    """
    # The ranks of a group on one node differ only in their numbers, ports and devices.
    first_ranks: dict[str, ComponentSpec] = {}
    for spec in context.select_specs("rank"):
        if spec.group:
            first_ranks.setdefault(spec.group, spec)
    ranks = list(first_ranks.values())
    modules = {find_module(rank) for rank in ranks}
    if modules == {""}:
        return report_unchecked_groups(context, "bin.vllm is not vLLM's own program")
    if VLLM_MODULE in modules:
        announce(
            f"waiting for vLLM to check {', '.join(first_ranks)}: about 30 s, at most {QUERY.timeout_s:g} s; "
            "--quick skips this"
        )
    found = []
    # The old deployment may start a rank at any moment.
    checks = check_ranks(ranks, may_open_idle_npus=not context.is_trial and context.driver is None)
    for name, rank, check in zip(first_ranks, ranks, checks, strict=True):
        group = context.host.cluster.groups[name]
        found.append(evaluate_rank_check(name, group, check))
        found += _evaluate_switches(name, merge_rank_args(group, context.host.node, rank.rank or 0), check)
    return found


def report_unchecked_groups(context: PreflightContext, reason: str) -> list[Finding]:
    groups = dict.fromkeys(spec.group for spec in context.select_specs("rank") if spec.group)
    return [Finding.not_applicable(name_flag_check(name), reason).as_unchecked() for name in groups]


def _evaluate_switches(name: str, args: Mapping[str, Any], check: CheckedRank) -> Iterator[Finding]:
    """Report the flags that stay on although the file sets them to `false`.

    A cluster file has one meaning on all nodes, so `false` cannot depend on the defaults of an installation.
    """
    for flag in sorted(check.switches_on):
        if args.get(flag) is False:
            message = f"{flag}: false gives no flag, so vLLM's default applies, which may be on"
            yield Finding.warning(f"{flag} for {name}", message, "", f"set no-{flag}: true in groups.{name}.args")


def evaluate_rank_check(name: str, group: Group, check: CheckedRank) -> Finding:
    finding = name_flag_check(name)
    stage = check.stage.name.lower()
    detail = shorten_text(check.detail, MAX_MESSAGE_LENGTH)
    if check.result is FlagResult.ACCEPTED:
        accepted = "flags" if check.stage is FlagStage.FLAGS else "flags, configuration and connectors"
        return Finding.ok(finding, f"vLLM accepts its {accepted}")
    if check.result is FlagResult.REJECTED:
        return Finding.blocker(
            finding, f"vLLM rejects the {stage} of {name}: {detail}", "", _advise(name, group, check)
        )
    message = f"vLLM could not check the {stage} of {name}: {detail}"
    if check.stage is FlagStage.CONFIGURATION and not group.model.startswith("/"):
        return Finding.not_applicable(finding, message).as_unchecked()
    return Finding.warning(finding, message, "", "watch its first start with yrnode status").as_unchecked()


def _advise(name: str, group: Group, check: CheckedRank) -> str:
    mooncake = group.kv_connector.mooncake
    if DENSE_MODEL_ERROR in check.detail:
        return f"set mode: headless in groups.{name}, or one group with one rank for each replica"
    if mooncake is not None and mooncake.module_path and _names_module(check.detail, mooncake.module_path):
        return f"remove groups.{name}.kv_connector.mooncake.module_path: vllm-ascend registers its connectors itself"
    if "ModuleNotFoundError" in check.detail:
        return f"install that module for the Python of bin.vllm, or remove what names it from groups.{name}"
    return f"correct groups.{name}; yrnode render shows its command line"


def _names_module(error: str, module: str) -> bool:
    """Whether the error is about this module.

    Python names the first part of a dotted name that is missing, and vLLM a module that lacks the class.
    """
    parts = module.split(".")
    missing = (f"No module named '{'.'.join(parts[: count + 1])}'" for count in range(len(parts)))
    return f"not found in {module}" in error or any(text in error for text in missing)
