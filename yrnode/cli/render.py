"""`yrnode render`: the exact command lines, environments and files of all components, with secrets redacted."""

from __future__ import annotations

import argparse
import functools
import json
import os
import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from yrnode.cli.running_config import describe_file_difference, read_file_as_applied
from yrnode.cli.table import print_result, print_warnings
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_node_directories
from yrnode.config.local_node import identify_node, list_local_nodes
from yrnode.model.cache_keys import CacheKeys, find_cache_keys
from yrnode.model.derived import derive_once
from yrnode.model.errors import UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import ROUTER, SERVICE, name_service
from yrnode.model.lifecycle import Tier
from yrnode.model.redaction import Redactor, redact_service
from yrnode.model.secrets import REDACTED, redact_argv, redact_env, redact_text
from yrnode.model.spec import NIC_PLACEHOLDER, RPC_PORT_PLACEHOLDER, ComponentSpec
from yrnode.policy.components.cache_keys import choose_keys
from yrnode.process.process_table import InstanceMarks
from yrnode.programs import specs as components
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.host_values import list_commands
from yrnode.programs.base.spec.inherited_variables import describe_unexported_variables
from yrnode.programs.base.spec.proxy_variables import NO_PROXY_VARIABLES
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.key_sources import list_all_keys
from yrnode.programs.vllm.spec.compiled_files import choose_compile_variables
from yrnode.programs.vllm.spec.plugins import choose_plugin_variables
from yrnode.programs.vllm.spec.resumption import choose_middleware_arguments
from yrnode.programs.vllm.spec.vllm_watchdog import choose_watchdog_arguments
from yrnode.telemetry.log import escape_control_characters

if TYPE_CHECKING:
    from yrnode.interface.commands import AdditionsJson, RenderedComponentJson, RenderedNodeJson

NEW_AT_EACH_START = "<new at each start>"
RUNTIME_PLACEHOLDERS = {RPC_PORT_PLACEHOLDER: "<found on {node}>", NIC_PLACEHOLDER: "<found on {node}>"}
"""Values that only the node itself knows, when it starts."""
_quote = functools.lru_cache(shlex.quote)
_MIN_PART_OF_KEY = 8


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", nargs="?", help="the cluster file (default: that of --config)")
    parser.add_argument("--all", action="store_true", help="show all nodes of the cluster file")


def run(args: argparse.Namespace) -> int:
    args.config = args.file or args.config
    found = read_file_as_applied(args)
    cluster = found.cluster
    nodes = list(cluster.nodes) if args.all else [identify_node(cluster, args.node)]
    print_warnings(found.warnings)
    for line in describe_file_difference(args):
        print(line, file=sys.stderr)
    hosts = _create_hosts(cluster, nodes)
    print_warnings(describe_unexported_variables(hosts[0]))
    local = list_local_nodes(cluster)
    keys = list_all_keys([hosts[0], *(host for host in hosts[1:] if host.node in local)])
    rendered = [
        render_node(cluster, host.node, [_hide_api_keys(spec, keys) for spec in components.build_specs(host)])
        for host in hosts
    ]
    if args.all:
        _print_nodes(args, rendered)
    else:
        print_result(args, rendered[0], format_text(rendered[0]))
    return 0


def _create_hosts(cluster: Cluster, nodes: Sequence[str]) -> list[Host]:
    """Create the `Host` from which each node's components are rendered.

    The commands of `env_from` run only for a node of this host. Otherwise their variables show placeholders.
    """
    scripts = components.list_present_scripts(cluster)
    missing = [script for script in cluster.env_scripts if script not in scripts]
    for script in missing:
        print(f"env_from: {script} is not on this host: its variables are not shown", file=sys.stderr)
    hosts = {host.node: host for host in components.create_hosts(cluster, nodes, os.environ, scripts)}
    own = [node for node in list_local_nodes(cluster) if node in hosts]
    if own and not missing and list_commands(cluster.env_from):
        try:
            hosts |= {host.node: host for host in components.create_hosts(cluster, own, os.environ)}
        except UsageError as e:
            print_warnings(e.lines)
    return list(hosts.values())


def _print_nodes(args: argparse.Namespace, rendered: Sequence[RenderedNodeJson]) -> None:
    """Print the rendered nodes one by one.

    The `no_proxy` of each component names all nodes, so the whole text may not fit into memory.
    """
    if args.output != "json":
        for line in (line for node in rendered for line in format_text(node)):
            print(line)
        return
    for at, node in enumerate(rendered):
        print(", " if at else "[", json.dumps(node), sep="", end="")
    print("]")


def render_node(cluster: Cluster, node: str, specs: Sequence[ComponentSpec]) -> RenderedNodeJson:
    def replace_placeholder(value: str) -> str:
        return RUNTIME_PLACEHOLDERS.get(value, "").format(node=node) or value

    services = _index_needed_services(cluster)
    worker = next((spec for spec in specs if spec.tier is Tier.CACHE), None)
    components: list[RenderedComponentJson] = [
        {
            "name": spec.name,
            "tier": spec.tier.value,
            "user": spec.account.name if spec.account else None,
            "argv": [replace_placeholder(word) for word in redact_argv(spec.argv)],
            "env": {name: replace_placeholder(value) for name, value in redact_env(spec.env).items()},
            "added_at_start": _render_additions(cluster, node, spec, worker),
            "directory": str(spec.working_dir),
            "unset": list(spec.unset_env),
            "files": {str(path): redact_text(content) for path, content in spec.files.items()},
            "after": [other.name for other in specs if spec.starts_after(other) or spec.has_part(other)]
            + services.get(spec.group, []),
        }
        for spec in map(_hide_command_secrets, map(_add_plugins, specs))
    ]
    return {"node": node, "components": components}


def _hide_api_keys(spec: ComponentSpec, keys: Collection[str]) -> ComponentSpec:
    """Hide the variables from which an API key is built, whatever their names."""

    def is_secret(value: str) -> bool:
        return any(value == key or (len(value) >= _MIN_PART_OF_KEY and value in key) for key in keys)

    return replace(spec, env={name: REDACTED if is_secret(value) else value for name, value in spec.env.items()})


def _add_plugins(spec: ComponentSpec) -> ComponentSpec:
    """Add the variables of the plug-ins, so that those which they extend are shown once, with their final value."""
    return replace(spec, env={**spec.env, **choose_plugin_variables(spec)})


def _hide_command_secrets(spec: ComponentSpec) -> ComponentSpec:
    if spec.kind not in (SERVICE, ROUTER):
        # A command of `bin` may begin with `env` or `sh -c`.
        return replace(spec, argv=tuple(redact_service(spec.argv)))
    # `${NAME}` may have put a secret anywhere. The lists of all nodes are too long to search them for each one.
    searched = {name: value for name, value in spec.env.items() if name not in NO_PROXY_VARIABLES}
    redact = Redactor(list_spec_secrets([replace(spec, env=searched)]))
    env = {name: redact(value) for name, value in redact_service(searched).items()}
    return replace(spec, argv=tuple(map(redact, redact_service(spec.argv))), env={**spec.env, **env})


@derive_once
def _index_needed_services(cluster: Cluster) -> dict[str | None, list[str]]:
    """Return by group the names of the services that it needs."""
    services = cluster.services.items()
    return group_pairs((group, name_service(key)) for key, service in services for group in set(service.needed_by))


def _render_additions(
    cluster: Cluster, node: str, spec: ComponentSpec, worker: ComponentSpec | None
) -> AdditionsJson:
    """Return the flags and variables that are added at each start of a component.

    They are the marks of the instance, and what depends on the programs and disks of this host.
    """
    mark = f"{cluster.cluster}/{node}/{spec.name}/{NEW_AT_EACH_START}"
    marks = InstanceMarks(mark, str(get_node_directories(cluster, node).state_dir), NEW_AT_EACH_START)
    hidden = CacheKeys(REDACTED, REDACTED)
    gets_keys = choose_keys(spec, worker, hidden) not in (None, find_cache_keys(spec.env))
    return {
        "argv": [*choose_watchdog_arguments(spec), *choose_middleware_arguments(spec)],
        "env": marks.to_environment() | choose_compile_variables(spec) | (hidden.variables if gets_keys else {}),
    }


def format_text(rendered: RenderedNodeJson) -> list[str]:
    """Format a node's components as the lines of a shell script."""
    lines: list[str] = []
    for component in rendered["components"]:
        after = f", after {', '.join(component['after'])}" if component["after"] else ""
        comments = [f"{rendered['node']}: {component['name']} ({component['tier']}{after})"]
        comments += [f"as the user {component['user']}"] if component["user"] else []
        for path, content in component["files"].items():
            first, *others = content.strip().splitlines() or [""]
            comments += (
                [f"file {path}:", *(f"  {line}" for line in (first, *others))]
                if others
                else [f"file {path}: {first}"]
            )
        comments.append(f"in the directory {component['directory']}")
        # After a line break in a path, the rest would be a command.
        lines += (f"# {escape_control_characters(comment)}" for comment in comments)
        added = component["added_at_start"]
        lines += _format_exports(component["env"])
        lines += ["# added at the start:", *_format_exports(added["env"])]
        lines += [shlex.join(component["argv"] + added["argv"]), ""]
    return lines


def _format_exports(env: Mapping[str, str]) -> list[str]:
    return [f"export {name}={_quote(value)}" for name, value in sorted(env.items())]
