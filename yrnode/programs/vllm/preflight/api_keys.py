"""Refuse to serve without an API key that was meant to be set."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from yrnode.config import layout
from yrnode.config.arguments import merge_rank_args, merge_rank_env
from yrnode.config.group import Group
from yrnode.config.layout import Server
from yrnode.config.references import REFERENCE
from yrnode.config.served_models import collect_served_names
from yrnode.model.layout import ROUTER
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.environment import expand_variables, locate_variable, read_script
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.spec.api_key import (
    API_KEY_FLAG,
    API_KEY_VARIABLE,
    find_key_flag,
    list_rank_keys,
    list_source_keys,
)
from yrnode.programs.vllm.spec.config_file import find_file_args

NAME = "rank keys"
"""After "API key: ", the first word of a message would be redacted."""
OPEN_MODELS = "open models"
_ASSIGNMENT = re.compile(rf"(?m)^[^#\n]*(?<![\w$]){API_KEY_VARIABLE}=")
_UNSET = re.compile(rf"(?m)^[^#\n]*\bunset\b.*\b{API_KEY_VARIABLE}\b")
_NAME_OF_VARIABLE = re.compile(r"\$[A-Z][A-Z0-9_]+|\$\{\w+\}")


@dataclass(frozen=True)
class KeyProblem:
    """Why a rollout target must not start."""

    target: str
    group: str
    message: str
    advice: str
    name: str = NAME
    is_missing: bool = False
    """The intended key is absent, so no relay may accept what stands in its place."""


def check_api_keys(context: PreflightContext) -> list[Finding]:
    found = []
    for problem in find_key_problems(context.host):
        finding = context.refuse(problem.target, problem.name, problem.message, problem.advice)
        if problem.name == OPEN_MODELS and _was_open(context, problem.target):
            finding = finding.as_warning("only a warning, because it has served this model without a key")
        found.append(finding)
    return found


def _was_open(context: PreflightContext, name: str) -> bool:
    """Whether the group has served its model without a key, so that its clients may have none."""
    served = context.find_served(name)
    if served is None or name not in served.groups:
        return False
    if any(source not in context.host.cluster.env_from for source in served.env_from):
        # The removed entry may have set the key.
        return False
    old, new = served.groups[name], context.host.cluster.groups[name]
    is_same_model = collect_served_names(old) == collect_served_names(new)
    return is_same_model and not list_rank_keys(served, old, context.host.engine_env)


def find_key_problems(host: Host) -> list[KeyProblem]:
    """Find the problems of this node's ranks, and of the keys that its relay requires. The call blocks."""
    found = (_find_problem(host, target, server) for target, server in list_key_servers(host))
    return list(dict.fromkeys(filter(None, found)))


def list_key_servers(host: Host) -> Iterator[tuple[str, Server]]:
    """Yield the servers whose keys this node needs, each with the rollout target that needs them."""
    cluster = host.cluster
    own = layout.list_node_groups(cluster, host.node)
    for server in layout.list_node_servers(cluster, host.node):
        yield server.group, layout.find_api_server(own[server.group], server)
    router = cluster.router
    others: dict[str, str] = {}
    if router and not router.is_open and host.node in router.all_nodes:
        others = dict.fromkeys(layout.list_router_groups(cluster), ROUTER)
    elif host.node in cluster.spares.nodes and cluster.is_secured:
        others = {name: name for name in cluster.groups}
    for name, target in others.items():
        if name not in own:
            group = cluster.groups[name]
            yield target, layout.list_group_servers(name, group, layout.get_head_node(group))[0]


def _find_problem(host: Host, target: str, server: Server) -> KeyProblem | None:
    name = server.group
    group = host.cluster.groups[name]
    keys = list_source_keys(host.cluster, group, host.engine_env, server)
    if group.keys.kept not in (None, keys):
        return None
    args = merge_rank_args(group, server.node, server.first_rank)
    to_open = f"to serve without a key, set unset: [{API_KEY_VARIABLE}] in groups.{name}"
    if any(map(_NAME_OF_VARIABLE.fullmatch, keys)):
        message = f"the key of {name} is the name of a variable, because no shell replaces it in the cluster file"
        advice = f"write it with braces, as ${{NAME}}, and only in {API_KEY_VARIABLE} of env"
        return KeyProblem(target, name, message, advice, is_missing=True)
    if find_key_flag(args) is not None:
        if any(map(str.strip, keys)):
            return None
        return KeyProblem(target, name, f"{API_KEY_FLAG} of {name} is empty", "set a key, or remove the flag")
    if API_KEY_VARIABLE in group.unset or find_file_args(args) is None:
        return None
    if cause := _explain_empty_key(host, group, server):
        state = "empty" if keys in ((), (host.cluster.generated_key,)) else "incomplete"
        message = f"{API_KEY_VARIABLE} of {name} is {state}, because {cause}"
        return KeyProblem(target, name, message, f"correct that; {to_open}", is_missing=True)
    if not keys and target == name and (keyed := _find_group_with_key(host)):
        message = f"{name} has no API key, although {keyed} has one, so every host could use its ranks"
        return KeyProblem(
            target, name, message, f"give it {API_KEY_FLAG} or {API_KEY_VARIABLE}; {to_open}", OPEN_MODELS
        )
    return None


def _explain_empty_key(host: Host, group: Group, server: Server) -> str:
    """Return why the variable lacks the key that the cluster file or a script sets, or an empty string."""
    own = merge_rank_env(host.cluster, group, server.node, server.first_rank)
    env = expand_variables(own, host.engine_env)
    value = env.get(API_KEY_VARIABLE)
    if API_KEY_VARIABLE in own:
        for other in REFERENCE.findall(own[API_KEY_VARIABLE]):
            if not (host.engine_env if other == API_KEY_VARIABLE else env).get(other, "").strip():
                return f"${{{other}}} has no value after env_from"
        return "" if value and value.strip() else "the cluster file has an empty value"
    is_generated = bool(value) and value == host.cluster.generated_key
    if value and value.strip() and not is_generated:
        return ""
    scripts = host.cluster.env_scripts
    texts = "\n".join(map(read_script, scripts))
    place = locate_variable(API_KEY_VARIABLE, scripts)
    if value is None or is_generated:
        fault = "gives it no value, or does not export it" if is_generated else "does not export it"
        return f"{place} {fault}" if _ASSIGNMENT.search(texts) and not _UNSET.search(texts) else ""
    if API_KEY_VARIABLE in texts or API_KEY_VARIABLE not in host.caller_env:
        return f"{place} gives it no value, as with a missing or empty file"
    return "it is empty in yrnode's own environment"


def _find_group_with_key(host: Host) -> str:
    for name, group in host.cluster.groups.items():
        if any(list_rank_keys(host.cluster, group, host.engine_env, s) for s in layout.list_distinct_servers(group)):
            return name
    return ""
