"""Fill the hosts and the operator's choices into the text of a shipped example, which keeps its comments."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import CERTS_DIR
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import PARALLEL_FLAGS
from yrnode.config.text_edits import append_entry, set_value
from yrnode.deploy.init.pasted_variables import list_env_sources
from yrnode.deploy.init.recommendation import Choices, build_notify, format_value
from yrnode.deploy.init.serve_line import ServeLine
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.on_host.survey import Survey
from yrnode.importer.yaml_writer import NUMBER, write_yaml
from yrnode.model.errors import UsageError


def reject_misfits(example: Cluster, choices: Choices) -> None:
    """Raise UsageError for a choice that the example has no place for."""
    (line,) = choices.lines
    router = example.router
    if choices.pool_programs:
        raise UsageError("the example has no KV pool of Mooncake or memcache; remove the pool's block")
    if choices.address and not (router and router.address):
        raise UsageError("the example has no virtual IP; remove --address")
    if line.tls and not router:
        raise UsageError("the example has no relay to use the certificate; remove --ssl-certfile")
    sizes = (line.tensor_parallel, line.data_parallel, line.ranks_per_host, line.hosts_per_replica)
    if any(sizes) or line.devices or line.args.keys() & PARALLEL_FLAGS:
        raise UsageError("the example has its own parallel sizes and NPUs; remove those options, or remove --example")
    for flag in (written.partition(".")[0] for written in line.args):
        # vLLM does not merge JSON, so the example's other keys would be lost.
        has_json = any(isinstance(group.args.get(flag), Mapping) for group in example.groups.values())
        if has_json or flag == KV_TRANSFER_KEY:
            raise UsageError(f"--{flag} would replace all its keys in the example; remove it, and edit the file")


def fill_example(text: str, nodes: Mapping[str, Mapping[str, str]], survey: Survey, choices: Choices) -> str:
    """Return the example's text with the hosts and choices. `nodes` has the example's nodes and the spares."""
    example = parse_for_host(text)
    hosts = (nodes[name] for name in example.nodes)
    text = re.sub(
        r"(?m)^# Adjust the values .*$",
        '# Review the values marked "change", and then run yrnode deploy.',
        text,
    )
    text = re.sub(r"(?m)^(nodes:(?: \{)?) +#.*$", r"\1", text)
    text = re.sub(r"(?m)^(  tls: \S+ +)#.*$", r"\1# yrnode deploy creates the certificates", text)
    text = _fill_address(text, choices.address)
    text = re.sub(r"\{address: [^}]*\}", lambda _: format_value(next(hosts)), text)
    text = re.sub(r"(?m)^cluster: .*$", lambda _: f"cluster: {format_value(choices.name)}", text)
    sources = list_env_sources(survey.scripts, *(line.commands for line in choices.lines))
    text = re.sub(r"(?m)^env_from: .*\n", lambda _: write_yaml({"env_from": sources}, {}), text)
    text = re.sub(r"(?m)^( +model: (?:&model )?)/.*$", lambda found: found[1] + format_value(choices.model), text)
    for path, value in _list_settings(example, *choices.lines):
        is_number = NUMBER.fullmatch(str(value))
        text = set_value(text, list(map(format_value, path)), str(value) if is_number else format_value(value))
    for name in choices.spares:
        text = append_entry(text, "nodes", f"{name}: {format_value(nodes[name])}")
    if choices.spares and not example.etcd.tls:
        text += f"etcd:\n  tls: {CERTS_DIR}\n"
    sections = {
        "spares": choices.spares,
        "notify": build_notify(choices.receivers),
        "deploy": choices.deploy,
        "bin": {} if "\nbin:" in text else survey.programs,
    }
    return text + "".join(write_yaml({key: section}, {}) for key, section in sections.items() if section)


def _fill_address(text: str, address: str) -> str:
    """Replace or remove `router.address`, which is on a line of its own or in the router's one line."""
    text = re.sub(r"(?m)^# change: address .*\n", "", text)
    text = re.sub(r"(?m)^  address: .*\n", f"  address: {address}\n" if address else "", text)
    return re.sub(r", address: [0-9.]+", f", address: {address}" if address else "", text)


def _list_settings(example: Cluster, line: ServeLine) -> Iterator[tuple[tuple[str, ...], object]]:
    """List the keys and values for the arguments after `--`. Every group gets the same."""
    if line.tls:
        yield ("router", "relay", "tls"), line.tls
    if line.port and example.router:
        yield ("router", "port"), line.port
    for name, group in example.groups.items():
        if line.port and not example.router:
            yield ("groups", name, "port"), line.port
        if line.unset:
            yield ("groups", name, "unset"), list(dict.fromkeys((*group.unset, *line.unset)))
        if line.rpc_port:
            yield ("groups", name, "rpc_port"), line.rpc_port
        yield from ((("groups", name, "args", flag), value) for flag, value in _list_flags(group, line))
        yield from ((("groups", name, "env", variable), value) for variable, value in line.env.items())


def _list_flags(group: Group, line: ServeLine) -> Iterator[tuple[str, object]]:
    """List the flags for a group. `--no-FLAG` switches off the example's flag, instead of contradicting it."""
    for flag, value in line.args.items():
        positive = flag.removeprefix("no-")
        yield (positive, False) if positive != flag and positive in group.args else (flag, value)
