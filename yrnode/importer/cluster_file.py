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

shell/ lists the processes that the scripts start, rank_placement.py finds their nodes, script_reader.py sorts them,
groups.py combines the servers of one group, and this module writes the sections of the file.
"""

import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from yrnode.config.group import Group
from yrnode.config.yaml import KeyPath
from yrnode.importer.cluster_services import ServiceSections
from yrnode.importer.groups import GroupEntry, YamlTable, convert_group_connectors, group_servers
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.next_steps import list_next_steps, list_router_steps
from yrnode.importer.nodes import NodeDrafts, assign_nodes
from yrnode.importer.proxy import DECODE, PREFILL, ProxyCommand
from yrnode.importer.rank_placement import place_processes
from yrnode.importer.ray_clusters import find_ray_clusters
from yrnode.importer.router_entry import RouterEntry, find_proxied_groups, is_replica
from yrnode.importer.script_reader import ScriptContents, classify_processes
from yrnode.importer.service_entries import ServiceEntries
from yrnode.importer.services import RAY_HEAD, RAY_WORKER, name_service
from yrnode.importer.shell.containers import ENGINES
from yrnode.importer.shell.processes import list_started_processes
from yrnode.importer.vllm import ServeCommand
from yrnode.importer.yaml_writer import write_yaml
from yrnode.model.errors import UsageError
from yrnode.programs.vllm.preflight.ascend_versions import CANN_SCRIPTS

_GROUP_NAMES = {"producer": PREFILL, "consumer": DECODE}
_TOOLKIT_SCRIPT = re.compile(r"/(Ascend|ascend-toolkit|cann[^/]*)/(latest/)?set_env\.sh$")
_EXAMPLE_NETWORK = "192.0.2."
"""Addresses that no host has (RFC 5737). They stand for unknown ones."""


@dataclass
class ImportResult:
    text: str
    """The cluster file."""
    notes: ImportNotes
    next_steps: list[str]
    processes: list[StartedProcess]
    """The processes that the scripts start, unchanged by the conversion, so that the proof is independent of it."""


def import_scripts(files: Sequence[str], deployment: str | None = None) -> ImportResult:
    """Convert scripts to a cluster file. Raises UsageError for a file that is not a script, or if none starts vLLM.

    `deployment`: which one to take from deploy_env.sh, merged or separated.
    """
    notes = ImportNotes()
    processes = list_started_processes(files, notes, deployment)
    contents = classify_processes(place_processes(processes, notes), notes)
    if not contents.servers:
        problem = f"{files[0]}: does not start vLLM" if len(files) == 1 else "none of the files starts vLLM"
        for process in processes:
            if process.argv == ("vllm",):
                raise UsageError(
                    f"{process.source}: vllm gets no arguments; after bash -c, put the command in quotes"
                )
            if (engine := os.path.basename(process.argv[0])) in ENGINES:
                cause = f"{process.source}: {engine}: the command in the container is not known, or is not vLLM"
                raise UsageError(f"{cause}; put vllm serve after the image, or import the script that runs in it")
        raise UsageError(f"{problem}; add the script with vllm serve, or run_dp_template.sh and its server.sh")
    data, comments = _build_sections(contents, notes)
    steps = [*list_next_steps(data["etcd"]), *list_router_steps(data.get("router", {}))]
    return ImportResult(write_yaml(data, comments), notes, steps, processes)


def _build_sections(contents: ScriptContents, notes: ImportNotes) -> tuple[YamlTable, dict[KeyPath, str]]:
    """Build all sections of the cluster file, and comments for some of its keys."""
    comments: dict[KeyPath, str] = {}
    groups = group_servers(contents.servers, notes)
    ray_clusters = find_ray_clusters(contents.services, groups, notes)
    nodes = assign_nodes(groups, contents)
    routers = contents.proxies[:1] + [p for p in contents.proxies[1:] if is_replica(p, contents.proxies[0])]
    proxied = find_proxied_groups(routers[0], groups, nodes, notes) if routers else {}
    names = _name_groups(groups, proxied)
    by_name = dict(zip(names, groups, strict=True))
    # These sections can add nodes, so they come before `nodes`.
    sections = ServiceSections(contents, nodes, notes, comments)
    datasystem = sections.build_datasystem()
    etcd = sections.build_etcd()
    behind = {key: [names[at] for at in positions] for key, positions in proxied.items()}
    router = RouterEntry(nodes, notes, comments).build(routers, behind) if routers else {}
    if routers and _adds_key(routers[0], router) and any(map(_has_api_key, contents.servers)):
        router["guard"] = False
        comments["router", "guard"] = "clients need no API key, as before; set true once they all send the ranks' key"
    services = ServiceEntries(by_name, nodes, notes, comments, contents.served_ports)
    for cluster in ray_clusters:
        services.add_ray(cluster)
    # The file has one router, so further proxies become services.
    for process in (*contents.services, *(proxy.process for proxy in contents.proxies if proxy not in routers)):
        if name_service(process.argv) not in (RAY_HEAD, RAY_WORKER):
            services.add_service(process)
    entries = _build_groups(by_name, nodes, datasystem if isinstance(datasystem, dict) else {}, notes)
    _keep_groups_open(entries, comments)
    _add_peers(entries, {*behind.get(PREFILL, ()), *behind.get(DECODE, ())})
    data: YamlTable = {
        "cluster": _choose_name(groups),
        "nodes": _build_nodes(nodes, notes, comments),
        "bin": _list_programs(contents, routers, notes),
        "env_from": _list_env_scripts(contents, comments),
        "env": _move_common_env(entries) if len(entries) > 1 else {},
        "etcd": sections.protect_etcd(etcd),
        "datasystem": datasystem,
        "services": services.entries,
        "groups": {name: {key: e[key] for key in Group.model_fields if key in e} for name, e in entries.items()},
        "router": router,
    }
    if not any(map(_has_api_key, contents.servers)):
        data["generate_api_key"] = False
        comments["generate_api_key",] = "clients need no API key, as before"
    return {key: value for key, value in data.items() if value or value is False}, comments


def _adds_key(proxy: ProxyCommand, router: YamlTable) -> bool:
    """Whether a known proxy may serve clients that lack the ranks' API key, because it sends one by itself."""
    if proxy.kind != "vllm-router":
        return proxy.kind != "command"
    names = {*proxy.args, *proxy.process.env}
    own_keys = {"api-key", "api-key-validation-urls", "OPENAI_API_KEY", "API_KEY_VALIDATION_URLS"}
    return PREFILL in router or bool(names & own_keys)


def _has_api_key(server: ServeCommand) -> bool:
    return "VLLM_API_KEY" in server.env or "api-key" in server.args


def _keep_groups_open(entries: Mapping[str, YamlTable], comments: dict[KeyPath, str]) -> None:
    """State that the groups without an API key need none, because beside one with a key they would be refused."""

    def has_key(entry: YamlTable) -> bool:
        parts = (entry, *entry.get("nodes", {}).values(), *entry.get("per_rank", {}).values())
        return any("VLLM_API_KEY" in part.get("env", ()) or "api-key" in part.get("args", ()) for part in parts)

    if not any(map(has_key, entries.values())):
        return
    for name, entry in entries.items():
        if not has_key(entry) and "config" not in entry.get("args", ()):
            entry["unset"] = list(dict.fromkeys([*entry.get("unset", ()), "VLLM_API_KEY"]))
            comments["groups", name, "unset"] = "clients need no API key, as before"


def _list_env_scripts(contents: ScriptContents, comments: dict[KeyPath, str]) -> list[str]:
    """List the sourced scripts. The guides rely on .bashrc for those of CANN, which a daemon does not read."""
    processes = contents.list_processes_with_env()
    sourced = dict.fromkeys(path for process in processes for path in process.sourced)
    scripts = [path for path in sourced if partial_values.is_known(path) and path.startswith("/")]
    if any(_TOOLKIT_SCRIPT.search(path) for path in scripts):
        return scripts
    comments["env_from",] = "CANN, as in .bashrc of the image; change the paths if it is installed elsewhere"
    return list(dict.fromkeys([*CANN_SCRIPTS, *scripts]))


def _name_groups(groups: list[list[ServeCommand]], proxied: Mapping[str, list[int]]) -> list[str]:
    """Name the groups prefill, prefill2, decode and so on, by their roles or by the lists of the proxy."""
    sides = {at: key for key in (PREFILL, DECODE) for at in proxied.get(key, ())}
    counts: Counter[str] = Counter()
    names = []
    for at, (head, *_) in enumerate(groups):
        name = _GROUP_NAMES.get(head.role) or sides.get(at) or ("encoder" if head.is_encoder else "serve")
        counts[name] += 1
        names.append(name if counts[name] == 1 else f"{name}{counts[name]}")
    return names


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
            notes.unresolved.add(node.source, f"nodes.{node.name}.address", reason)
    return table


def _build_groups(
    groups: dict[str, list[ServeCommand]], nodes: NodeDrafts, datasystem: YamlTable, notes: ImportNotes
) -> YamlTable:
    connectors = convert_group_connectors(groups, notes)
    return {
        name: GroupEntry(servers, nodes, notes).build(datasystem, connectors.get(name, {}))
        for name, servers in groups.items()
    }


def _add_peers(entries: YamlTable, behind_router: set[str]) -> None:
    """Pair the prefill and decode groups that the router does not pair."""
    for name, entry in entries.items():
        peer = {"producer": DECODE, "consumer": PREFILL}.get(entry.get("role"))
        if peer in entries and name not in behind_router:
            entry["peer"] = peer


def _list_programs(contents: ScriptContents, routers: list[ProxyCommand], notes: ImportNotes) -> dict[str, str]:
    """List the programs that are started by their paths."""
    programs: dict[str, str] = {}
    for name, commands in (
        ("vllm", contents.servers),
        ("etcd", contents.etcds),
        ("dscli", contents.workers),
        ("python", [router for router in routers if router.kind.endswith("-proxy")]),
        ("vllm_router", [router for router in routers if router.kind == "vllm-router"]),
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
