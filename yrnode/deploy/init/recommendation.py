"""The cluster file that we recommend for some hosts and a model. Nothing here has a side effect."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yrnode.config.etcd import CERTS_DIR
from yrnode.config.group import CONFIG_FLAG, Group
from yrnode.config.kv_connectors import FAILURE_POLICY, KV_TRANSFER_KEY
from yrnode.config.npu_copy import DIRECT_COPIES
from yrnode.config.router import Router
from yrnode.config.yaml import KeyPath
from yrnode.deploy.init.group_sets import GroupSet
from yrnode.deploy.init.kv_pool_blocks import PoolProgram
from yrnode.deploy.init.pasted_variables import list_env_sources
from yrnode.deploy.init.serve_line import ServeLine
from yrnode.deploy.init.shape import Shape
from yrnode.deploy.on_host.survey import Survey
from yrnode.importer.yaml_writer import write_yaml
from yrnode.model.errors import UsageError

CACHE_SHARE = 1 / 8
"""The part of a host's memory for the cache. The rest is for the ranks, and the weights in the page cache."""
HEADER = "# Written by yrnode init. After an edit, run yrnode deploy again.\n"
_COPY_VARIABLE = re.compile(r"DS_(H2D|D2H|HOST_ACL|DEVICE_ACL)_\w+")


@dataclass(frozen=True)
class Choices:
    """The operator's flags for `yrnode init`. `receivers` has, by kind of receiver, the file with its URL."""

    name: str
    model: str
    address: str = ""
    spares: Sequence[str] = ()
    lines: Sequence[ServeLine] = (ServeLine(),)
    """The line of the replicas, or the lines of prefill and decode."""
    receivers: Mapping[str, str] = field(default_factory=dict)
    deploy: Mapping[str, object] = field(default_factory=dict)
    """The `deploy` section of the cluster file."""
    prefill: Sequence[str] = ()
    """The nodes that prefill."""
    pool_programs: Sequence[PoolProgram] = ()


def name_model(directory: str) -> str:
    """Name the model after its directory, or after the repository of a Hugging Face snapshot.

    Such a snapshot is named by a hash, and its repository `models--OWNER--NAME`.
    """
    path = Path(directory)
    return path.parents[1].name.split("--", 2)[-1] if path.parent.name == "snapshots" else path.name


def describe_own_connector(line: ServeLine) -> str:
    """Return the operator's flags for a KV connector as one text, which is empty without them."""
    if line.kv_connector:
        return str(line.kv_connector)
    return " ".join(str(value) for flag, value in line.args.items() if flag.startswith(KV_TRANSFER_KEY))


def choose_addresses(surveys: Mapping[str, Survey], reached: Mapping[str, str], shared: str) -> dict[str, str]:
    """Choose the address of each node, if possible in a subnet that all hosts have.

    That is the subnet of the `shared` address, or else preferably the one that ssh has `reached`.
    """
    candidates = []
    for network in (interface.network for interface in next(iter(surveys.values())).interfaces):
        found = {
            name: min((str(i.ip) for i in s.interfaces if i.network == network), key=reached[name].__ne__, default="")
            for name, s in surveys.items()
        }
        # Docker's bridge has the same address on every host.
        is_usable = len(set(found.values()) - {""}) == len(surveys)
        if is_usable and (not shared or ipaddress.ip_address(shared) in network):
            candidates.append(found)
    if candidates:
        return max(candidates, key=lambda found: found == reached)
    if shared:
        raise UsageError(
            f"--address {shared} is not in a subnet that all hosts share; choose an unused address in their subnet"
        )
    own = {name: [str(interface.ip) for interface in survey.interfaces] for name, survey in surveys.items()}
    return {name: min(own[name], key=reached[name].__ne__, default="127.0.0.1") for name in surveys}


def write_recommendation(
    nodes: Mapping[str, Mapping[str, str]],
    surveys: Mapping[str, Survey],
    choices: Choices,
    group_sets: Sequence[GroupSet],
    no_cache: str,
    *,
    loads_async: bool = False,
) -> str:
    """Return the text of the recommended cluster file.

    `no_cache`: the reason to leave the cache out. `loads_async`: for groups without a connector of their own.
    """
    used = {host for group_set in group_sets for hosts in group_set.groups.values() for host in hosts}
    active = [name for name in nodes if name in used]
    first = surveys[active[0]]
    cache_gb = max(1, int(min(survey.memory_bytes for survey in surveys.values()) * CACHE_SHARE) >> 30)
    store = {} if no_cache else _build_store(loads_async)
    copy_env = {} if no_cache else _choose_copy_variables(group_sets)
    commands = [*(line.commands for line in choices.lines), *(p.process.commands for p in choices.pool_programs)]
    data = {
        "cluster": choices.name,
        "nodes": nodes,
        "spares": [name for name in nodes if name not in active],
        "deploy": choices.deploy,
        "bin": first.programs,
        "env_from": list_env_sources(first.scripts, *commands),
        "env": first.env | copy_env,
        "etcd": {"nodes": active[: 3 if len(active) >= 3 else 1], "tls": str(CERTS_DIR)} if len(nodes) > 1 else {},
        "datasystem": False if no_cache else {"shared_memory": f"{cache_gb}GB", "node_timeout": "55s"},
        "notify": build_notify(choices.receivers),
        "router": _build_router(active[:3], choices.address, group_sets),
        "groups": {each.first_group: _build_group(each, first, choices.model, store) for each in group_sets},
    }
    comments: dict[KeyPath, str] = {
        ("deploy", "image"): "after a change, yrnode deploy performs a rolling update",
        ("spares",): "each can take over from a failed node",
        ("etcd", "nodes"): "one of three may fail" if len(active) >= 3 else "with three machines, name three",
        ("etcd", "tls"): "yrnode deploy creates the certificates",
        ("datasystem",): no_cache and f"no external KV cache, because of: {no_cache}",
        ("datasystem", "shared_memory"): "KV cache on each machine; leave enough memory for the ranks",
        ("datasystem", "node_timeout"): "a lost machine then stalls the cache only briefly",
        **{("env", name): "as in the datasystem's guide" for name in copy_env},
        ("router", "address"): "virtual IP for all clients, with failover between the routers",
        ("router", "kind"): "requests wait through a fault, and streams continue",
        **{("groups", group_set.first_group, "tensor_parallel"): group_set.shape.note for group_set in group_sets},
    }
    text = write_yaml(_drop_empty(data), comments)
    for group_set in group_sets:
        text = _append_copies(text, group_set)
    return HEADER + text


def build_notify(receivers: Mapping[str, str]) -> dict[str, Any]:
    return _drop_empty({"receivers": {kind: {"kind": kind, "url_file": file} for kind, file in receivers.items()}})


def _build_store(loads_async: bool) -> dict[str, Any]:
    store = {"backend": "yuanrong", "extra": {"load_async": True} if loads_async else {}}
    return {"ascend_store": _drop_empty(store), "extra": {FAILURE_POLICY: "fail"}}


def _choose_copy_variables(group_sets: Sequence[GroupSet]) -> dict[str, str]:
    """Choose the policy for copies between host and NPU, unless a block tunes them.

    Such a block may rely on the default policy.
    """
    names = (name for group_set in group_sets for name in (*group_set.line.env, *group_set.line.unset))
    return {} if any(map(_COPY_VARIABLE.fullmatch, names)) else DIRECT_COPIES


def _build_router(nodes: Sequence[str], address: str, group_sets: Sequence[GroupSet]) -> dict[str, Any]:
    lines = [group_set.line for group_set in group_sets]
    router = {
        "nodes": nodes,
        "address": address,
        # Clients have never used the port of a prefill or decode server.
        "port": None if lines[0].has_role else lines[0].port,
        "kind": "relay",
        "relay": next(({"tls": line.tls} for line in lines if line.tls), None),
        **{each.name if each.line.has_role else "groups": list(each.groups) for each in group_sets},
    }
    return _drop_empty(router)


def _append_copies(text: str, group_set: GroupSet) -> str:
    """Append the further groups of a set, which differ from its first one only in their hosts."""
    before, key, after = text.rpartition(f"\n  {group_set.first_group}:")
    text = f"{before}{key} &{group_set.name}{after}"
    for name, hosts in list(group_set.groups.items())[1:]:
        ranks = ", ".join(f"{format_value(host)}: {group_set.shape.ranks}" for host in hosts)
        own = f"ranks: {{{ranks}}}"
        if devices := _assign_devices(hosts, group_set.line, group_set.shape):
            own += f", devices: {format_value(devices)}"
        text += f"  {name}: {{<<: *{group_set.name}, {own}}}\n"
    return text


def _build_group(group_set: GroupSet, survey: Survey, model: str, store: Mapping[str, Any]) -> dict[str, Any]:
    line, shape = group_set.line, group_set.shape
    hosts = group_set.groups[group_set.first_group]
    # Only the model's guide can tell what prefill and decode need.
    added_flags = {} if line.has_role else _recommend_flags(group_set, survey, model)
    group = {
        "ranks": dict.fromkeys(hosts, shape.ranks),
        "tensor_parallel": shape.tensor_parallel,
        "nodes_per_rank": shape.nodes_per_rank if shape.nodes_per_rank > 1 else None,
        "mode": "headless" if group_set.is_headless else None,
        "role": line.role if line.has_role else None,
        "model": model,
        "devices": _assign_devices(hosts, line, shape),
        "port": _choose_rank_port(line, shape),
        "rpc_port": line.rpc_port,
        "args": {**added_flags, **line.args},
        "env": line.env,
        "per_rank": group_set.build_rank_settings(),
        "unset": list(line.unset),
        "kv_connector": line.kv_connector if describe_own_connector(line) else store,
    }
    return _drop_empty(group)


def _recommend_flags(group_set: GroupSet, survey: Survey, model: str) -> dict[str, Any]:
    line = group_set.line
    args: dict[str, object] = {
        "served-model-name": name_model(model),
        # A flag would override the length in vLLM's own file.
        "max-model-len": "auto" if survey.has_auto_length and CONFIG_FLAG not in line.args else None,
        "quantization": "ascend" if survey.is_quantized else None,
    }
    if survey.has_experts and group_set.shape.tensor_parallel > 1 and not line.is_sized:
        args["enable-expert-parallel"] = True
    return _drop_empty({flag: value for flag, value in args.items() if f"no-{flag}" not in line.args})


def _choose_rank_port(line: ServeLine, shape: Shape) -> int | None:
    """Return a first port for the ranks that keeps them off the router's port, or None for the default."""
    if line.has_role:
        is_taken = line.port <= Router.model_fields["port"].default < line.port + shape.ranks
        return None if is_taken else line.port
    default = Group.model_fields["port"].default
    return line.port + 1 if default <= line.port < default + shape.ranks else None


def _assign_devices(hosts: Sequence[str], line: ServeLine, shape: Shape) -> dict[str, list[int]]:
    return {host: list(line.devices[: shape.npus]) for host in hosts if line.devices}


def _drop_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value or value is False}


def format_value(value: object) -> str:
    """Format a value as YAML on one line."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{format_value(key)}: {format_value(item)}" for key, item in value.items()) + "}"
    return write_yaml({"key": [value]}, {}).strip().removeprefix("key: [").removesuffix("]")
