"""Convert the deployment scripts of the guides to a cluster file. For example, a script with

    export HCCL_IF_IP=10.0.0.1
    vllm serve /models/a --port 8000 --tensor-parallel-size 2

becomes

    cluster: vllm
    nodes:
      n0: {address: 10.0.0.1}
    etcd: {nodes: [n0]}
    groups:
      serve: {ranks: {n0: 1}, tensor_parallel: 2, port: 8000, model: /models/a}

script_reader.py collects the commands of all scripts, groups.py combines those of one group, and this module writes
the sections of the file.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yrnode.config.group import Group
from yrnode.config.load import validate_cluster
from yrnode.config.yaml import KeyPath, parse_yaml
from yrnode.model.errors import UsageError
from yrnode.programs.vllm.preflight.ascend_versions import CANN_SCRIPTS
from yrnode.script_importer.cluster_services import ServiceSections
from yrnode.script_importer.groups import GroupEntry, YamlTable, compare_connector_sizes, group_servers
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ALL_SCRIPTS, ImportNotes
from yrnode.script_importer.next_steps import list_next_steps
from yrnode.script_importer.nodes import NodeDrafts, assign_nodes
from yrnode.script_importer.rank_placement import list_launched_servers
from yrnode.script_importer.script_reader import ScriptContents, read_scripts
from yrnode.script_importer.vllm import ServeCommand
from yrnode.script_importer.yaml_writer import write_yaml

_GROUP_NAMES = {"producer": "prefill", "consumer": "decode", "both": "serve"}
_TOOLKIT_SCRIPT = re.compile(r"/(Ascend|ascend-toolkit|cann[^/]*)/(latest/)?set_env\.sh$")
_EXAMPLE_NETWORK = "192.0.2."
"""Addresses that no host has (RFC 5737). They stand for unknown ones."""


@dataclass
class ImportResult:
    text: str
    """The cluster file."""
    notes: ImportNotes
    next_steps: list[str]


def import_scripts(files: Sequence[str], deployment: str | None = None) -> ImportResult:
    """Convert scripts to a cluster file. Raises UsageError for a file that is not a script, or if none starts vLLM.

    `deployment`: which one to take from deploy_env.sh, merged or separated.
    """
    notes = ImportNotes()
    contents = read_scripts(files, notes, deployment)
    servers = [*contents.servers, *list_launched_servers(contents, notes)]
    if not servers:
        problem = notes.not_read[-1] if contents.templates or contents.launches else "none of the files starts vLLM"
        raise UsageError(f"{problem}; add the script with vllm serve, or run_dp_template.sh and its server.sh")
    data, comments = _build_sections(contents, group_servers(servers, notes), notes)
    text = write_yaml(data, comments)
    try:
        validate_cluster(parse_yaml(text.encode(), "cluster.yaml"), Path.cwd())
    except UsageError as error:
        for line in error.lines:
            notes.unresolved.add(ALL_SCRIPTS, "", f"yrnode check will reject the file: {line}")
    return ImportResult(text, notes, list_next_steps(data["etcd"]))


def _build_sections(
    contents: ScriptContents, groups: list[list[ServeCommand]], notes: ImportNotes
) -> tuple[YamlTable, dict[KeyPath, str]]:
    """Build all sections of the cluster file, and comments for some of its keys."""
    comments: dict[KeyPath, str] = {}
    by_name = _name_groups(groups)
    nodes = assign_nodes(groups, contents)
    services = ServiceSections(contents, by_name, nodes, notes, comments)
    # These sections can add nodes, so they come before `nodes`.
    datasystem = services.build_datasystem()
    etcd = services.build_etcd()
    router = services.build_router()
    entries = _build_groups(by_name, nodes, datasystem, notes)
    sections: YamlTable = {
        "cluster": _choose_name(groups),
        "nodes": _build_nodes(nodes, notes, comments),
        "bin": _list_programs(contents, groups, notes),
        "env_from": _list_env_scripts(groups, comments),
        "env": _move_common_env(entries) if len(entries) > 1 else {},
        "etcd": services.protect_etcd(etcd),
        "datasystem": datasystem,
        "groups": entries,
        "router": router,
    }
    return {key: value for key, value in sections.items() if value}, comments


def _list_env_scripts(groups: list[list[ServeCommand]], comments: dict[KeyPath, str]) -> list[str]:
    """List the sourced scripts. The guides rely on .bashrc for those of CANN, which a daemon does not read."""
    sourced = dict.fromkeys(path for group in groups for server in group for path in server.sourced)
    scripts = [path for path in sourced if partial_values.is_known(path) and path.startswith("/")]
    if any(_TOOLKIT_SCRIPT.search(path) for path in scripts):
        return scripts
    comments["env_from",] = "CANN, as in .bashrc of the image; change the paths if it is installed elsewhere"
    return list(dict.fromkeys([*CANN_SCRIPTS, *scripts]))


def _name_groups(groups: list[list[ServeCommand]]) -> dict[str, list[ServeCommand]]:
    """Name the groups prefill, prefill2, decode and so on."""
    by_name: dict[str, list[ServeCommand]] = {}
    for group in groups:
        name = _GROUP_NAMES[group[0].role]
        number = sum(other[0].role == group[0].role for other in by_name.values()) + 1
        by_name[name if number == 1 else f"{name}{number}"] = group
    return by_name


def _choose_name(groups: list[list[ServeCommand]]) -> str:
    """Name the cluster after the model, as clients see it."""
    names: list[Any] = [server.args.get("served-model-name") for group in groups for server in group]
    name = next((name if isinstance(name, str) else name[0] for name in names if isinstance(name, str | tuple)), "")
    plain = re.sub(r"[^a-z0-9._-]+", "-", partial_values.format_unknown(name).lower()).strip("-._")[:50]
    return (plain or "vllm") + ("-pd" if any(group[0].role == "producer" for group in groups) else "")


def _build_nodes(nodes: NodeDrafts, notes: ImportNotes, comments: dict[KeyPath, str]) -> YamlTable:
    table: YamlTable = {}
    for number, node in enumerate(nodes, 1):
        table[node.name] = {"address": node.address or f"{_EXAMPLE_NETWORK}{number}"}
        if node.nic:
            table[node.name]["nic"] = node.nic
        if not node.address:
            comments["nodes", node.name] = "replace this address, the scripts do not have it"
            reason = "the scripts do not have it; replace the example address in the cluster file"
            notes.unresolved.add(node.servers[0].source, f"nodes.{node.name}.address", reason)
    return table


def _build_groups(
    groups: dict[str, list[ServeCommand]], nodes: NodeDrafts, datasystem: YamlTable, notes: ImportNotes
) -> YamlTable:
    compare_connector_sizes([*groups.values()], notes)
    entries = {name: GroupEntry(group, nodes, notes).build(datasystem) for name, group in groups.items()}
    prefill = [name for name, group in groups.items() if group[0].role == "producer"]
    decode = [name for name, group in groups.items() if group[0].role == "consumer"]
    if len(prefill) == len(decode) == 1:
        entries[prefill[0]]["peer"] = decode[0]
        entries[decode[0]]["peer"] = prefill[0]
    return {name: {key: entry[key] for key in Group.model_fields if key in entry} for name, entry in entries.items()}


def _list_programs(contents: ScriptContents, groups: list[list[ServeCommand]], notes: ImportNotes) -> dict[str, str]:
    """List the programs that are started by their paths."""
    programs: dict[str, str] = {}
    for name, commands in (
        ("vllm", [server for group in groups for server in group]),
        ("etcd", contents.etcds),
        ("dscli", contents.workers),
        ("python", contents.proxies),
    ):
        for command in commands:
            if "/" in command.program and programs.setdefault(name, command.program) != command.program:
                reason = f"another script has {programs[name]}, which is used on all nodes"
                notes.not_read.add(command.source, command.program, reason)
    return programs


def _move_common_env(entries: YamlTable) -> dict[str, str]:
    """Remove the variables that all groups set to the same value, and return them."""
    first, *others = [entry.get("env", {}) for entry in entries.values()]
    unset = {name for entry in entries.values() for name in entry.get("unset", ())}
    common = {
        name: value
        for name, value in first.items()
        if all(other.get(name) == value for other in others)
        and name not in unset
        # A variable that refers to another one must stay behind it.
        and "${" not in value.replace(f"${{{name}}}", "")
    }
    for entry in entries.values():
        env = {name: value for name, value in entry.pop("env", {}).items() if name not in common}
        if env:
            entry["env"] = env
    return common
