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
from yrnode.config.yaml import KeyPath
from yrnode.extras.deploy.on_host.survey import Survey
from yrnode.extras.deploy.serve_line import ServeLine
from yrnode.extras.deploy.shape import Shape
from yrnode.extras.importer.yaml_writer import write_yaml
from yrnode.model.errors import UsageError

MAX_CACHE_GB = 20
"""More needs huge pages."""
HEADER = "# Written by yrnode init. After an edit, run yrnode deploy again.\n"


@dataclass(frozen=True)
class Choices:
    """The operator's flags. `receivers`: by kind, the file with its URL."""

    name: str
    model: str
    address: str = ""
    spares: Sequence[str] = ()
    line: ServeLine = field(default_factory=ServeLine)
    receivers: Mapping[str, str] = field(default_factory=dict)
    deploy: Mapping[str, object] = field(default_factory=dict)
    """That part of the cluster file."""


def name_model(directory: str) -> str:
    """A snapshot in the cache of Hugging Face is named by a hash, and its repository `models--OWNER--NAME`."""
    path = Path(directory)
    return path.parents[1].name.split("--", 2)[-1] if path.parent.name == "snapshots" else path.name


def describe_own_connector(line: ServeLine) -> str:
    """Return the operator's flags for a KV connector as one text, which is empty without them."""
    return " ".join(str(value) for flag, value in line.args.items() if flag.startswith(KV_TRANSFER_KEY))


def choose_addresses(surveys: Mapping[str, Survey], reached: Mapping[str, str], shared: str) -> dict[str, str]:
    """By node. A subnet of all hosts is best: that of the `shared` address, or else the one that ssh `reached`."""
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
        raise UsageError(f"--address {shared} is in no subnet that all hosts have; write an unused address of theirs")
    own = {name: [str(interface.ip) for interface in survey.interfaces] for name, survey in surveys.items()}
    return {name: min(own[name], key=reached[name].__ne__, default="127.0.0.1") for name in surveys}


def write_recommendation(
    nodes: Mapping[str, Mapping[str, str]],
    surveys: Mapping[str, Survey],
    choices: Choices,
    shape: Shape,
    no_cache: str,
) -> str:
    """`no_cache`: the reason to leave the cache out."""
    active = [name for name in nodes if name not in choices.spares]
    replicas = {
        f"replica{n + 1}": active[n * shape.hosts :][: shape.hosts] for n in range(len(active) // shape.hosts)
    }
    active = active[: len(replicas) * shape.hosts]
    first = surveys[active[0]]
    cache_gb = max(1, min(MAX_CACHE_GB, *(survey.memory_bytes // 8 >> 30 for survey in surveys.values())))
    data = {
        "cluster": choices.name,
        "nodes": nodes,
        "spares": [name for name in nodes if name not in active],
        "deploy": choices.deploy,
        "bin": first.programs,
        "env_from": first.scripts,
        "env": first.env,
        "etcd": {"nodes": active[: 3 if len(active) >= 3 else 1], "tls": str(CERTS_DIR)} if len(nodes) > 1 else {},
        "datasystem": False if no_cache else {"shared_memory": f"{cache_gb}GB", "node_timeout": "55s"},
        "notify": _drop_empty(
            {"receivers": {k: {"kind": k, "url_file": file} for k, file in choices.receivers.items()}}
        ),
        "router": _drop_empty(
            {
                "nodes": active[:3],
                "address": choices.address,
                "port": choices.line.port,
                "kind": "relay",
                "relay": _drop_empty({"tls": choices.line.tls}),
                "groups": list(replicas),
            }
        ),
        "groups": {"replica1": _build_group(replicas["replica1"], first, choices, shape, has_cache=not no_cache)},
    }
    comments: dict[KeyPath, str] = {
        ("deploy", "image"): "after a change, yrnode deploy replaces one replica at a time",
        ("spares",): "each can take the roles of a lost node",
        ("etcd", "nodes"): "one of three may fail" if len(active) >= 3 else "with three machines, name three",
        ("etcd", "tls"): "yrnode deploy creates the certificates",
        ("datasystem",): no_cache and f"no external KV cache, because of: {no_cache}",
        ("datasystem", "shared_memory"): "KV cache on each machine; above 20GB, add huge_pages: true",
        ("datasystem", "node_timeout"): "a lost machine then stalls the cache only briefly",
        ("router", "address"): "for all clients; it moves to a router that works",
        ("router", "kind"): "requests wait through a fault, and streams continue",
        ("groups", "replica1", "tensor_parallel"): shape.note,
    }
    text = write_yaml(_drop_empty(data), comments).replace(
        "\ngroups:\n  replica1:\n", "\ngroups:\n  replica1: &replica\n"
    )
    for name, hosts in list(replicas.items())[1:]:
        ranks = ", ".join(f"{format_value(host)}: {shape.ranks}" for host in hosts)
        own = f"ranks: {{{ranks}}}"
        if devices := _assign_devices(hosts, choices.line, shape):
            own += f", devices: {format_value(devices)}"
        text += f"  {name}: {{<<: *replica, {own}}}\n"
    return HEADER + text


def _build_group(
    hosts: Sequence[str], survey: Survey, choices: Choices, shape: Shape, *, has_cache: bool
) -> dict[str, Any]:
    has_several_ranks = shape.hosts * shape.ranks > shape.nodes_per_rank
    line = choices.line
    args: dict[str, object] = {
        "served-model-name": name_model(choices.model),
        # A flag would override the length in vLLM's own file.
        "max-model-len": "auto" if survey.has_auto_length and CONFIG_FLAG not in line.args else None,
        "quantization": "ascend" if survey.is_quantized else None,
    }
    if survey.has_experts and shape.tensor_parallel > 1 and not line.is_sized:
        args["enable-expert-parallel"] = True
    default_port = Group.model_fields["port"].default
    is_port_taken = default_port <= line.port < default_port + shape.ranks
    needs_store = has_cache and not describe_own_connector(line)
    store = {"ascend_store": {"backend": "yuanrong"}, "extra": {FAILURE_POLICY: "fail"}}
    group = {
        "ranks": dict.fromkeys(hosts, shape.ranks),
        "tensor_parallel": shape.tensor_parallel,
        "nodes_per_rank": shape.nodes_per_rank if shape.nodes_per_rank > 1 else None,
        # vLLM rejects a server for each rank of a model without experts.
        "mode": "headless" if has_several_ranks and not survey.has_experts else None,
        "model": choices.model,
        "devices": _assign_devices(hosts, line, shape),
        "port": line.port + 1 if is_port_taken else None,
        "rpc_port": line.rpc_port,
        "args": {**_drop_empty({k: v for k, v in args.items() if f"no-{k}" not in line.args}), **line.args},
        "env": line.env,
        "kv_connector": store if needs_store else None,
    }
    return _drop_empty(group)


def _assign_devices(hosts: Sequence[str], line: ServeLine, shape: Shape) -> dict[str, list[int]]:
    return {host: list(line.devices[: shape.npus]) for host in hosts if line.devices}


def _drop_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value or value is False}


def format_value(value: object) -> str:
    """As YAML on one line."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {format_value(item)}" for key, item in value.items()) + "}"
    return write_yaml({"key": [value]}, {}).strip().removeprefix("key: [").removesuffix("]")


def fill_example(text: str, nodes: Sequence[Mapping[str, str]], survey: Survey, choices: Choices) -> str:
    """Its nodes keep their names, and get the hosts in their order."""
    hosts = iter(nodes)
    text = re.sub(
        r"(?m)^# Adjust the values .*$",
        '# Look through the values marked "change", and then run yrnode deploy.',
        text,
    )
    text = re.sub(r"(?m)^(nodes:(?: \{)?) +#.*$", r"\1", text)
    text = re.sub(r"(?m)^(  tls: \S+ +)#.*$", r"\1# yrnode deploy creates the certificates", text)
    text = re.sub(r"(?m)^  address: .*\n", f"  address: {choices.address}\n" if choices.address else "", text)
    text = re.sub(r"\{address: [^}]*\}", lambda _: format_value(next(hosts)), text)
    text = re.sub(r"(?m)^cluster: .*$", lambda _: f"cluster: {format_value(choices.name)}", text)
    text = re.sub(r"(?m)^env_from: .*$", lambda _: f"env_from: {format_value(survey.scripts)}", text)
    text = re.sub(r"(?m)^( +model: (?:&model )?)/.*$", lambda found: found[1] + format_value(choices.model), text)
    if choices.deploy:
        text += write_yaml({"deploy": choices.deploy}, {})
    return text + (f"bin: {format_value(survey.programs)}\n" if survey.programs and "\nbin:" not in text else "")
