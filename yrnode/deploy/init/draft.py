"""Look at hosts, write a cluster file for them, and try it with their checks."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import get_data_parallel_size
from yrnode.config.tested_combinations import parse_series
from yrnode.config.validation import RESERVED_NAMES
from yrnode.deploy.hosts.datasystem import stage_first_datasystem
from yrnode.deploy.hosts.findings import compare_inspections, merge_findings
from yrnode.deploy.hosts.fleet import HostsFailed, run_on_all
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.hosts.node_paths import list_node_paths
from yrnode.deploy.init.example_file import fill_example
from yrnode.deploy.init.group_sets import GroupSet, form_group_sets
from yrnode.deploy.init.kv_pool_services import add_kv_pools, list_files
from yrnode.deploy.init.recommendation import Choices, choose_addresses, describe_own_connector, write_recommendation
from yrnode.deploy.on_host.inspection import Inspection, InspectionRequest, inspect_node, parse_for_host
from yrnode.deploy.on_host.survey import Survey, SurveyRequest, survey_host
from yrnode.model.errors import UsageError
from yrnode.model.text import WARNING_MARK, sanitize_text
from yrnode.programs.base.preflight.finding import Finding, Severity
from yrnode.programs.vllm.preflight import pool_files
from yrnode.programs.vllm.preflight.cache_capacity import compute_capacities, describe_capacities
from yrnode.programs.vllm.preflight.model_description import ModelDescription, ModelReader
from yrnode.programs.vllm.preflight.rank_setup import ASCEND, list_cluster_setups
from yrnode.programs.vllm.preflight.untested_connectors import warn_of_untested

_FLAGS_OF_GUIDE = {
    ("enable-auto-tool-choice", "tool-call-parser"): "requests with tools get status 400",
    ("reasoning-parser",): "a model's reasoning stays in the text of its response",
    ("trust-remote-code",): "a model that needs its own Python code does not start; add it only if you trust that",
}
"""The flags that only the model's guide can provide, each with the consequence of leaving it out."""


@dataclass(frozen=True)
class Draft:
    text: str
    notes: list[str]
    blockers: list[Finding]


def name_nodes(targets: Sequence[str]) -> list[str]:
    """Name the nodes by their short host names, or by numbers if those are invalid or not unique."""
    names = [re.split("[.:]", re.split("[@/]", target)[-1])[0] for target in targets]
    is_usable = all(re.fullmatch(r"[A-Za-z][\w-]{0,62}", name) and name not in RESERVED_NAMES for name in names)
    return names if is_usable and len(set(names)) == len(names) else [f"n{n + 1}" for n in range(len(names))]


def draft_file(machines: Sequence[StagedMachine], choices: Choices, example: str) -> Draft:
    """Survey the hosts, write a file for them, and check it there. `example`: the text of --example, if any."""
    surveys = run_on_all(machines, lambda machine: _survey_machine(machine, choices))
    addresses = choose_addresses(surveys, {m.name: m.connection.address for m in machines}, choices.address)
    nodes = {name: {"address": address} for name, address in addresses.items()}
    for machine in machines:
        if machine.target not in ("", addresses[machine.name]):
            nodes[machine.name]["ssh"] = machine.target
    line_notes = [note for line in choices.lines for note in line.notes]
    model = surveys[machines[0].name].model
    if example:
        text = fill_example(example, nodes, surveys[machines[0].name], choices)
        notes = [*line_notes, 'review the values that are marked "change"']
        return _review_draft(machines, text, notes, model)
    active = {name: survey for name, survey in surveys.items() if name not in choices.spares}
    needs_estimate = not all(line.tensor_parallel for line in choices.lines)
    if needs_estimate and all(survey.missing_weights for survey in active.values()):
        advice = (
            "the parallel sizes are calculated from the weights, so finish their download, or pass --tensor-parallel"
        )
        raise HostsFailed((name, f"{survey.missing_weights}; {advice}") for name, survey in active.items())
    group_sets = form_group_sets(surveys, choices.lines, choices.prefill, choices.spares)
    write = partial(write_recommendation, nodes, surveys, choices, group_sets)
    groups = _parse_draft(write("")).groups
    notes = [_describe_sizes(group_set, groups[group_set.first_group]) for group_set in group_sets]
    notes += (note for group_set in group_sets for note in group_set.notes)
    notes += dict.fromkeys(line_notes)
    if choices.prefill:
        for group_set in group_sets:
            notes += (f"{group_set.name}: {note}" for note in _name_missing_flags(group_set.line.args))
        notes += _advise_variables(group_sets)
    else:
        notes += advise_flags(groups[group_sets[0].first_group].args)
    connectors = "".join(map(describe_own_connector, choices.lines))
    if connectors or choices.pool_programs:
        text = write("" if "yuanrong" in connectors else "the connector of --kv-transfer-config")
        files = {name: survey.pool_files for name, survey in surveys.items()}
        text, pool_notes = add_kv_pools(text, _parse_draft(text), choices, files)
        return _review_draft(machines, text, [*notes, *pool_notes], model)
    return _choose_cache(machines, write, notes, model)


def _describe_sizes(group_set: GroupSet, group: Group) -> str:
    kind = f"{group_set.name} group" if group_set.line.has_role else group_set.name
    sizes = f"tensor_parallel is {group_set.shape.tensor_parallel} ({group_set.shape.note})"
    return f"{sizes}; a {kind} has the data-parallel size {get_data_parallel_size(group)}"


def _advise_variables(group_sets: Sequence[GroupSet]) -> Iterator[str]:
    if bare := [group_set.name for group_set in group_sets if not group_set.line.env]:
        yield f"no variables for {' and '.join(bare)}: add those that the guide exports to the group's env"


def _choose_cache(
    machines: Sequence[StagedMachine], write: Callable[..., str], notes: list[str], model: ModelDescription
) -> Draft:
    """Return the draft, without the external cache if that removes a blocker or a check advises it.

    `write` returns the file's text. It takes the reason for leaving the cache out, or an empty string to keep it.
    """
    with_cache = _inspect_hosts(machines, write(""))
    blockers = _merge_blockers(machines, with_cache)
    without_cache = _inspect_hosts(machines, write("a trial")) if blockers else with_cache
    remaining = _merge_blockers(machines, without_cache)
    # A message may differ only by a measurement, such as the free space of a disk.
    removed = _count_blockers(with_cache) - _count_blockers(without_cache)
    causes = [finding.message for finding in blockers if finding.name in removed and finding not in remaining]
    causes += (f.message for f in _merge_findings(machines, with_cache) if f.advises_against_cache)
    if not causes:
        release = _find_release(with_cache)
        text = write("", loads_async=_is_tested(write("", loads_async=True), release, model))
        return Draft(text, [*notes, *_describe_cache(text, release, model)], blockers)
    text = write(sanitize_text(causes[0].partition(";")[0]))
    return Draft(text, [*notes, *(f"no external KV cache: {cause}" for cause in causes)], remaining)


def _review_draft(machines: Sequence[StagedMachine], text: str, notes: list[str], model: ModelDescription) -> Draft:
    """Check a file whose connectors the operator has chosen."""
    inspections = _inspect_hosts(machines, text)
    notes = [*notes, *_describe_cache(text, _find_release(inspections), model)]
    notes += (f"{WARNING_MARK}{f.line}" for f in _merge_findings(machines, inspections) if f.name == pool_files.NAME)
    return Draft(text, notes, _merge_blockers(machines, inspections))


def _find_release(inspections: Mapping[str, Inspection]) -> str:
    """Return the release of vllm-ascend, or an empty string if it is not known or the hosts differ."""
    releases = {inspection.facts[ASCEND] for inspection in inspections.values() if ASCEND in inspection.facts}
    return releases.pop() if len(releases) == 1 else ""


def _is_tested(text: str, release: str, model: ModelDescription) -> bool:
    return bool(parse_series(release)) and _warn_of_untested(_parse_draft(text), release, model) is None


def _warn_of_untested(cluster: Cluster, release: str, model: ModelDescription) -> Finding | None:
    return warn_of_untested(cluster, list_cluster_setups(cluster, release), _create_reader(cluster, model))


def _create_reader(cluster: Cluster, model: ModelDescription) -> ModelReader:
    """Create a reader that describes only the groups' model, because no other directory was surveyed."""
    directories = {group.model for group in cluster.groups.values()}
    return lambda directory: model if directory in directories else ModelDescription()


def _describe_cache(text: str, release: str, model: ModelDescription) -> Iterator[str]:
    """Describe how many tokens the cache holds, and what is not tested."""
    cluster = _parse_draft(text)
    yield from describe_capacities(compute_capacities(cluster, _create_reader(cluster, model)))
    if warning := _warn_of_untested(cluster, release, model):
        yield f"{WARNING_MARK}{warning.message}; {warning.advice}"


def advise_flags(args: Mapping[str, object]) -> Iterator[str]:
    """Describe what the group's flags of `vllm serve` leave open."""
    if "config" in args:
        yield "check that the --config file has max-model-len and the parsers of the model's guide"
        return
    if "max-model-len" not in args:
        yield "this vLLM does not support max-model-len: auto; set a length, unless the full context fits on the NPUs"
    elif args["max-model-len"] == "auto":
        yield "max-model-len is auto: vLLM takes the longest context that fits, and deploy prints it"
    yield (
        "pass the flags and variables of the model's guide after -- (you can paste the whole block), or add them "
        "to the file"
    )
    yield from _name_missing_flags(args)


def _name_missing_flags(args: Mapping[str, object]) -> Iterator[str]:
    for flags, consequence in _FLAGS_OF_GUIDE.items():
        if missing := [f"--{flag}" for flag in flags if flag not in args and f"no-{flag}" not in args]:
            yield f"without {' and '.join(missing)}, {consequence}"


def _survey_machine(machine: StagedMachine, choices: Choices) -> Survey:
    request = SurveyRequest(
        Path(choices.model),
        machine.connection.user,
        bool(machine.container),
        machine.read_driver(),
        list_files(choices),
    )
    survey = machine.call(survey_host, request)
    # A path in the file would hide the program that the operator has named.
    named = machine.supplies.bundles.programs
    return replace(survey, programs={k: p for k, p in survey.programs.items() if Path(p).name not in named})


def _parse_draft(text: str) -> Cluster:
    """Parse the draft. Raises UsageError without a line number, because there is no file to correct."""
    try:
        return parse_for_host(text, "draft")
    except UsageError as e:
        problem = re.sub(r"^draft:\d+: ", "", e.lines[0])
        raise UsageError(f"the options and flags produce an invalid file: {problem}") from None


def _inspect_hosts(machines: Sequence[StagedMachine], text: str) -> dict[str, Inspection]:
    cluster = _parse_draft(text)
    # The certificates do not exist yet.
    text = re.sub(r"(?m)^  tls: .*\n", "", text)
    run_on_all(machines, lambda machine: machine.use_paths(list_node_paths(cluster, machine.name)))
    if cluster.datasystem.enabled:
        stage_first_datasystem(machines, cluster, text)

    def inspect(machine: StagedMachine) -> Inspection:
        request = InspectionRequest(
            text,
            machine.name,
            {},
            machine.programs_for_checks,
            bool(machine.container),
            is_quick=True,
            is_draft=True,
            driver=machine.read_driver(),
        )
        return machine.call(inspect_node, request)

    return run_on_all(machines, inspect)


def _count_blockers(inspections: Mapping[str, Inspection]) -> Counter[str]:
    """Count the blockers by the name of their check."""
    findings = [finding for inspection in inspections.values() for finding in inspection.findings]
    return Counter(f.name for f in (*findings, *compare_inspections(inspections)) if f.severity is Severity.BLOCKER)


def _merge_findings(machines: Sequence[StagedMachine], inspections: Mapping[str, Inspection]) -> list[Finding]:
    return merge_findings((machine, inspections[machine.name].findings) for machine in machines)


def _merge_blockers(machines: Sequence[StagedMachine], inspections: Mapping[str, Inspection]) -> list[Finding]:
    findings = _merge_findings(machines, inspections)
    return [f for f in (*findings, *compare_inspections(inspections)) if f.severity is Severity.BLOCKER]
