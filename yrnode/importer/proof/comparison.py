"""Prove an import: render the cluster file, and compare each process with the one that the scripts would start.

A difference is either in the table of intended.py, or it becomes an `unresolved` note.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.documented_rules import find_broken_rules
from yrnode.config.layout import list_backends
from yrnode.config.limits import AboveLimit
from yrnode.config.load import parse_cluster_file
from yrnode.config.router import Router
from yrnode.config.yaml import format_key_path
from yrnode.importer.model.import_notes import ALL_SCRIPTS, ImportNote, ImportNotes, ScriptLine
from yrnode.importer.model.partial_values import (
    VARIABLE,
    format_unknown,
    has_only_variables,
    is_known,
    list_unknown_variables,
    mark_unknown,
)
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.proof.compared_process import (
    COMMAND,
    ETCD,
    PROGRAM,
    VLLM,
    VLLM_ROUTER_LISTS,
    WORKER,
    ComparedProcess,
    describe_process,
)
from yrnode.importer.proof.differences import SettingDifference, list_differences, pair_processes
from yrnode.importer.proof.intended import ADDED_PROCESSES, ScriptFacts, find_intention
from yrnode.importer.proof.rank_changes import AT_EACH_START
from yrnode.importer.proof.vllm_settings import read_config_file
from yrnode.importer.script_paths import explain_relative_path
from yrnode.model.errors import UsageError
from yrnode.model.layout import COORDINATOR, RELAY, ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.redaction import Redactor, find_secret_values, find_service_secrets, redact_service
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.environment import filter_environment
from yrnode.programs.base.spec.host import Host
from yrnode.programs.specs import build_specs
from yrnode.programs.vllm.preflight.rank_setup import list_cluster_setups
from yrnode.programs.vllm.preflight.untested_connectors import warn_of_untested

MAX_VALUE_LENGTH = 200
_OWN_INSTALLATION = re.compile(r"(?!/usr/local/Ascend/|(/usr(/local)?)?/bin$).*/bin/?")
"""A directory of programs that is neither the system's nor CANN's, such as a virtual environment's."""
FILE_NAME = "cluster.yaml"


@dataclass
class ImportProof:
    compared: int = 0
    """How many processes of the scripts have a partner in the cluster file."""
    intended: dict[str, str] = field(default_factory=dict)
    """The reason for each intended difference, by the kind of process and the setting."""
    relative_scripts: dict[str, None] = field(default_factory=dict)
    """Scripts of proxies that must be beside the cluster file."""
    unintended: int = 0
    """The number of differences that are not intended, also those that had a note already."""
    warnings: list[str] = field(default_factory=list)
    """Risks that the file shares with the scripts. They need no decision."""

    def describe(self) -> str:
        if not self.compared:
            return "no process"
        count = f"{self.compared} process{'es' * (self.compared != 1)} of the scripts with the rendered file"
        if self.unintended:
            return f"{count}; the notes above list the differences"
        return f"{count}; all differences are intended, and -o json lists them"


def prove_import(text: str, started: Sequence[StartedProcess], notes: ImportNotes) -> ImportProof:
    """Compare the cluster file `text` with the processes that the scripts start.

    Add a note for each difference that is not intended, and has no note yet. Raises UsageError if the file exceeds a
    limit.
    """
    try:
        cluster = parse_cluster_file(text.encode(), FILE_NAME, Path.cwd()).cluster
        rendered = _list_rendered_processes(cluster, started)
    except AboveLimit as error:
        # The file is not written, so its name and line would lead nowhere.
        problem = re.sub(rf"^{re.escape(FILE_NAME)}(:\d+)?: ", "", str(error))
        raise UsageError(f"the cluster file for these scripts would exceed a limit: {problem}") from None
    except UsageError as error:
        for line in error.lines:
            notes.unresolved.add(ALL_SCRIPTS, "", f"yrnode check will reject the file: {line}")
        return ImportProof()
    for path, problem in find_broken_rules(cluster):
        notes.unresolved.add(ALL_SCRIPTS, "", f"yrnode check will warn of {format_key_path(path)}: {problem}")
    proof = _Comparison(started, rendered, notes, cluster.router).run()
    if warning := warn_of_untested(cluster, list_cluster_setups(cluster)):
        proof.warnings.append(f"{warning.message}; {warning.advice}")
    return proof


def _list_rendered_processes(cluster: Cluster, started: Sequence[StartedProcess]) -> list[StartedProcess]:
    """List what a cluster file would start. No program runs, and no script of `env_from` is sourced.

    `text` of each process is the name of its component. Raises UsageError for an invalid file.

    `started`: the processes of the scripts. A variable that they read or remove, but do not set, is in yrnode's own
    environment with its mark as the value, so that both sides have the same unknown parts.
    """
    removed = {name for process in started for name in process.unset}
    outside = {name: mark_unknown(VARIABLE, name) for name in {"PATH", *removed, *_list_read_variables(started)}}
    # A sourced script may set any variable.
    from_sourced = _list_read_variables([process for process in started if process.sourced])
    engine_env = filter_environment(outside, engine=True) | {name: outside[name] for name in from_sourced}
    sourced = tuple(map(str, cluster.env_scripts))
    return [
        StartedProcess(
            ALL_SCRIPTS,
            (*spec.argv, *_list_registered_servers(cluster, spec)),
            spec.env,
            address=node.address,
            text=spec.rollout_target,
            sourced=() if spec.tier in (Tier.ETCD, Tier.CACHE) else sourced,
        )
        for name, node in cluster.nodes.items()
        for spec in build_specs(Host(cluster, name, outside, engine_env, node.nic))
        if spec.kind not in (RELAY, COORDINATOR)
    ]


def _list_registered_servers(cluster: Cluster, spec: ComponentSpec) -> list[str]:
    """Return as flags the servers that vllm-router gets through its API."""
    if spec.name != ROUTER or cluster.router is None or cluster.router.kind != "vllm-router":
        return []
    return [word for backend in list_backends(cluster) for word in (VLLM_ROUTER_LISTS[backend.role], backend.url)]


def _list_read_variables(processes: Sequence[StartedProcess]) -> set[str]:
    values = {value for process in processes for value in (*process.argv, *process.env.values())}
    return {name for value in values for name in list_unknown_variables(value)}


class _Comparison:
    def __init__(
        self,
        started: Sequence[StartedProcess],
        rendered: Sequence[StartedProcess],
        notes: ImportNotes,
        router: Router | None,
    ) -> None:
        self._scripts = [describe_process(process, read_config_file(process)) for process in started]
        self._rendered = [describe_process(process) for process in rendered]
        self._facts = ScriptFacts.collect(self._scripts, router)
        self._notes = notes
        self._proof = ImportProof()
        self._redact = Redactor(_list_secrets([*started, *rendered]))
        self._dropped = _index_notes(notes.dropped)
        self._reported = _index_notes([*notes.unresolved, *notes.not_read])

    def run(self) -> ImportProof:
        partners = pair_processes(self._scripts, self._rendered, self._count_differences)
        for script in self._scripts:
            if script in partners:
                self._compare(script, partners[script])
            else:
                self._report_missing(script)
        paired = set(partners.values())
        for rendered in self._rendered:
            if rendered not in paired:
                self._report_added(rendered)
        if self._facts.relay_port is not None:
            self._proof.intended[f"{RELAY}: added"] = ADDED_PROCESSES[RELAY]
        self._proof.compared = len(partners)
        return self._proof

    def _count_differences(self, script: ComparedProcess, rendered: ComparedProcess) -> int:
        return sum(not find_intention(difference, self._facts) for difference in list_differences(script, rendered))

    def _compare(self, script: ComparedProcess, rendered: ComparedProcess) -> None:
        for difference in list_differences(script, rendered):
            if not self._record_if_intended(difference):
                self._report_setting(script, difference.name, self._describe(difference))
        self._report_other_effects(script, rendered)
        self._proof.unintended += len(script.started.unread_parts)
        if script.kind == VLLM:
            self._record_start_changes(script)

    def _record_start_changes(self, script: ComparedProcess) -> None:
        """Record the settings that each start adds to a rank, unless the script has them."""
        own = {name.partition(".")[0] for name in script.settings}
        for names, reason in AT_EACH_START.items():
            self._proof.intended |= {f"{VLLM}: {name}": reason for name in names if name not in own}

    def _record_if_intended(self, difference: SettingDifference) -> bool:
        row = find_intention(difference, self._facts)
        if row is None:
            return False
        self._proof.intended[self._redact(f"{difference.script.title}: {difference.name}")] = row.reason
        if difference.name == "argument 1":
            self._proof.relative_scripts[difference.old or ""] = None
        return True

    def _report_other_effects(self, script: ComparedProcess, rendered: ComparedProcess) -> None:
        """Report the settings that are equal as text, but may not have the same effect."""
        for name, value in script.settings.items():
            reason = (
                explain_relative_path(name, value, script.started) if rendered.settings.get(name) == value else ""
            )
            if reason and not self._record_if_intended(SettingDifference(name, value, value, script, rendered)):
                self._report_setting(script, name, f"{self._format_value(name, value)} {reason}")
        program = script.settings[PROGRAM]
        first = script.settings.get("PATH", "").partition(":")[0]
        is_searched = "/" not in program and not rendered.settings[PROGRAM].startswith(f"{first}/")
        if is_searched and _OWN_INSTALLATION.fullmatch(first):
            reason = (
                f"yrnode does not search {first} for {program}; to use that copy, set its path in the cluster file"
            )
            self._report_setting(script, "PATH", reason)
        config = script.settings.get("--config") if script.kind == VLLM else None
        if config and script.config is None:
            reason = (
                "cannot be read, so yrnode's flags may override its settings; "
                "copy the file to the script's directory, and run yrnode import again"
            )
            self._report_setting(script, "--config", f"{self._format_value('--config', config)} {reason}")

    def _describe(self, difference: SettingDifference) -> str:
        target = difference.rendered.started.text
        old = self._format_value(difference.name, difference.old)
        if difference.old and difference.new == format_unknown(difference.old):
            return f"{old} is not known; set its value in the cluster file"
        if difference.old and not is_known(difference.old) and has_only_variables(difference.old):
            return f"{old} has a variable that {target} does not get; set its value in the cluster file"
        new = self._format_value(difference.name, difference.new)
        return f"the script has {old}, but {target} gets {new}; correct the cluster file, or accept the change"

    def _format_value(self, name: str, value: str | None) -> str:
        if value is None:
            return "none"
        text = self._redact(redact_service(format_unknown(value), name)) or '""'
        return text if len(text) <= MAX_VALUE_LENGTH else text[: MAX_VALUE_LENGTH - 1] + "…"

    def _report_setting(self, script: ComparedProcess, name: str, reason: str) -> None:
        self._proof.unintended += 1
        source = script.started.variable_lines.get(name, script.started.source)
        value = format_unknown(script.settings.get(name, ""))
        # The importer's note about a model or another argument has only its value.
        has_no_flag = name == "--model" or name.startswith("argument ")
        if (source, name) not in self._reported and not (has_no_flag and (source, value) in self._reported):
            self._notes.unresolved.add(source, self._redact(name), reason)

    def _report_missing(self, script: ComparedProcess) -> None:
        source = script.started.source
        mentions = {(source, word) for word in (script.started.argv[0], *script.started.text.split()[:1])}
        if script.kind == COMMAND and mentions & self._dropped:
            return
        self._proof.unintended += 1
        if script.kind == COMMAND and mentions & self._reported:
            return
        place = "".join(f" on {address}" for address in script.list_addresses()[:1])
        reason = f"the cluster file does not start this process{place}; add it, or accept that"
        self._notes.unresolved.add(source, self._redact(" ".join(script.started.argv)), reason)

    def _report_added(self, rendered: ComparedProcess) -> None:
        if rendered.kind == ETCD or (rendered.kind == WORKER and self._facts.uses_datasystem):
            self._proof.intended[f"{rendered.kind}: added"] = ADDED_PROCESSES[rendered.kind]
        else:
            self._proof.unintended += 1
            text = f"{rendered.started.text} on {rendered.started.address}"
            self._notes.unresolved.add(ALL_SCRIPTS, text, "no script starts this process; remove it, or accept it")


def _index_notes(notes: Iterable[ImportNote]) -> set[tuple[ScriptLine, str]]:
    """Return the line of each note, with its text and with each word of it."""
    return {(note.source, word) for note in notes for word in (note.text, *re.split("[ =]", note.text)) if word}


def _list_secrets(processes: Sequence[StartedProcess]) -> set[str]:
    """List the secrets of the processes, which may also be inside a setting with a harmless name."""
    parts = [part for process in processes for part in (process.argv, process.env)]
    found = {secret for part in parts for secret in (*find_secret_values(part), *find_service_secrets(part))}
    return set(filter(is_known, found))
