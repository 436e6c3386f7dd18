"""`yrnode init`: looks at hosts and a model, and writes a cluster file. It changes nothing on the hosts."""

from __future__ import annotations

import argparse
import ipaddress
import os
import re
import shlex
import socket
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from yrnode.cli.argument_types import parse_count
from yrnode.cli.changes import print_progress
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.host_options import add_host_options, build_deploy_keys, read_supplies
from yrnode.cli.table import print_json
from yrnode.config.decoding import read_clean_text
from yrnode.config.fields import NAME_PATTERN
from yrnode.config.notify import Receiver
from yrnode.deploy.containers.mounts import NodePaths
from yrnode.deploy.hosts.fleet import connect_all, run_on_all
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.hosts.node_paths import select_host_paths
from yrnode.deploy.init.draft import Draft, draft_file, name_nodes
from yrnode.deploy.init.example_file import reject_misfits
from yrnode.deploy.init.host_names import expand_hosts
from yrnode.deploy.init.key_script import NO_KEY_LINE, add_key, keep_secrets_out_of_git
from yrnode.deploy.init.kv_pool_blocks import take_pool_programs
from yrnode.deploy.init.kv_pool_services import list_files
from yrnode.deploy.init.pasted_variables import describe_missing_variables
from yrnode.deploy.init.recommendation import Choices, name_model
from yrnode.deploy.init.role_lines import read_role_lines
from yrnode.deploy.init.serve_line import PAIR_ADVICE, ServeLine, read_serve_line, reject_unknown, split_lines
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.importer.model.partial_values import format_unknown
from yrnode.importer.shell.limits import MAX_FILE_BYTES
from yrnode.model.errors import UsageError
from yrnode.model.text import shorten_names
from yrnode.util.shipped import find_shipped

if TYPE_CHECKING:
    from yrnode.interface.commands import InitJson

RECEIVERS = get_args(Receiver.model_fields["kind"].annotation)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--hosts",
        nargs="+",
        action="extend",
        help="SSH destinations, such as 'npu[1-8]' or a,admin@b (default: this machine)",
    )
    add("--model", metavar="DIR", help="the model directory on the hosts (default: the one given after --)")
    add(
        "--address",
        type=ipaddress.IPv4Address,
        metavar="IP",
        help="a virtual IP for high availability: an unused address in the hosts' subnet",
    )
    add(
        "--prefill",
        nargs="+",
        action="extend",
        metavar="HOSTS",
        help="prefill hosts for PD disaggregation (the others decode); pass each role's vllm serve line after --",
    )
    add("--spare", nargs="+", action="extend", metavar="HOSTS", help="spare hosts, which replace a failed host")
    add(
        "--notify",
        nargs="+",
        action="extend",
        default=[],
        metavar="KIND=FILE",
        help=f"send messages to the URL in this file; KIND is one of {', '.join(RECEIVERS)}",
    )
    add(
        "--tensor-parallel",
        type=parse_count,
        metavar="N",
        help="NPUs per rank (default: estimate from the weights)",
    )
    add(
        "--data-parallel", type=parse_count, metavar="N", help="ranks per replica (default: as many as fit on a host)"
    )
    add("--no-api-key", action="store_true", help="generate no API key, so that every host can use the model")
    add("--name", help="the cluster name (default: the name of the model directory)")
    add("--example", metavar="NAME", help=f"generate the file from an example: {', '.join(_list_examples())}")
    add(
        "extra",
        nargs="*",
        metavar="-- FLAG",
        help="the flags of the model's guide, or its whole block in quotes; - reads the block from stdin",
    )
    add_host_options(parser, "what to install on the hosts; saved under deploy in the file")
    parser.set_defaults(image=None)
    parser.epilog = "It writes cluster.yaml in this directory, or the file of --config."


def _list_examples() -> list[str]:
    return sorted(file.stem for file in find_shipped("config").glob("*.yaml") if not file.name.startswith("local-"))


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    file = Path(args.config or "cluster.yaml")
    if os.path.lexists(file):
        raise UsageError(f"{file} exists; remove it, or specify a different file with --config")
    if not os.access(file.parent, os.W_OK):
        raise UsageError(f"{file} cannot be created; specify a different file with --config")
    if args.image == "":
        raise UsageError("--image is empty; name an image, or leave the option out")
    args.image = args.image or ""
    hosts = [""] if args.hosts is None else expand_hosts(*args.hosts)
    spares = [] if args.spare is None else expand_hosts(*args.spare)
    prefill = _read_prefill_hosts(args, hosts, spares)
    if set(hosts) <= set(spares):
        raise UsageError("--spare has all hosts; leave at least one out")
    targets = list(dict.fromkeys(hosts + prefill + spares))
    if args.address and len(targets) == 1:
        raise UsageError("--address is a virtual IP and needs several hosts; remove it")
    active = [target for target in targets if target not in spares]
    example = _read_example(args.example, len(active)) if args.example else ""
    if example:
        nodes = dict(zip(active, parse_for_host(example).nodes, strict=True))
        nodes |= {target: f"spare{n + 1}" for n, target in enumerate(spares)}
    else:
        nodes = dict(zip(targets, name_nodes([t or socket.gethostname() for t in targets]), strict=True))
    choices = _read_choices(args, file, [nodes[t] for t in spares], [nodes[t] for t in prefill])
    if example:
        reject_misfits(parse_for_host(example), choices)
    if set(prefill) == set(active):
        _reject_shared_npus(*choices.lines)
    draft = _draft_on_hosts(args, nodes, choices, example)
    keep_secrets_out_of_git(file)
    text, key_note = (f"{draft.text}{NO_KEY_LINE}", "") if args.no_api_key else add_key(draft.text, file)
    # A flag of vLLM may be a secret.
    with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as stream:
        stream.write(text)
    cluster = parse_for_host(text)
    spare_nodes = f"; spares: {', '.join(cluster.spares.nodes)}" if cluster.spares.nodes else ""
    notes = [*draft.notes, *describe_missing_variables(os.environ, cluster), *filter(None, [key_note])]
    result: InitJson = {"file": str(file), "notes": notes, "blockers": [f.line for f in draft.blockers]}
    print_progress(
        args,
        f"wrote {file}: cluster {cluster.cluster}, groups {shorten_names(list(cluster.groups))}{spare_nodes}",
        *(f"  {note}" for note in notes),
        *(f"to fix first: {line}" for line in result["blockers"]),
        f"next: {shlex.join(['yrnode', 'deploy', str(file)])}",
    )
    print_json(args, result)
    return 0


def _draft_on_hosts(args: argparse.Namespace, nodes: dict[str, str], choices: Choices, example: str) -> Draft:
    """Connect to the hosts, and draft the file for them. `nodes`: the name of each node, by its ssh destination."""
    supplies = read_supplies(args)
    # This machine alone needs neither root nor a copy of yrnode.
    needs_copy = bool(any(nodes) or args.image or args.program)
    machines = [StagedMachine(name, target, supplies, as_root=needs_copy) for target, name in nodes.items()]
    print_progress(args, f"inspecting {shorten_names([machine.target or 'this machine' for machine in machines])}")
    with tempfile.TemporaryDirectory() as scratch:
        if not needs_copy:
            machines[0].stage = Path(scratch, "yrnode/stage")
        with connect_all(machines):
            paths = NodePaths(select_host_paths([choices.model]), select_host_paths(list_files(choices)))
            run_on_all(machines if needs_copy else [], lambda machine: machine.prepare(paths))
            return draft_file(machines, choices, example)


def _read_prefill_hosts(args: argparse.Namespace, hosts: Sequence[str], spares: Sequence[str]) -> list[str]:
    """Return the hosts of --prefill. --hosts must have all of them or none; anything else is probably a typo."""
    if args.prefill is None:
        return []
    if args.example:
        raise UsageError("an example has its own roles, and its first hosts prefill; remove --prefill or --example")
    if args.hosts is None:
        raise UsageError("--prefill needs --hosts, with the hosts that decode")
    if args.tensor_parallel or args.data_parallel:
        raise UsageError("with --prefill, each role has its own parallel sizes; set them in its vllm serve line")
    prefill = list(dict.fromkeys(expand_hosts(*args.prefill)))
    if both := [host for host in prefill if host in spares]:
        raise UsageError(f"--prefill and --spare both have {shorten_names(both)}; a spare has no role")
    further = [host for host in prefill if host not in hosts]
    if further and further != prefill:
        raise UsageError(
            f"--prefill has {shorten_names(further)}, which is missing from --hosts; use the same names in both"
        )
    return prefill


def _reject_shared_npus(prefill: ServeLine, decode: ServeLine) -> None:
    if not prefill.devices or not decode.devices or set(prefill.devices) & set(decode.devices):
        advice = "leave some for decode, or give each line its own NPUs with ASCEND_RT_VISIBLE_DEVICES"
        raise UsageError(f"--prefill has all hosts; {advice}")


def _read_example(written: str, hosts: int) -> str:
    name = Path(written).name.removesuffix(".yaml")
    if name not in _list_examples():
        raise UsageError(f"--example {written}: use one of {', '.join(_list_examples())}")
    text = (find_shipped("config") / f"{name}.yaml").read_text()
    cluster = parse_for_host(text)
    if len(cluster.nodes) != hosts:
        raise UsageError(f"--example {name} has the nodes {', '.join(cluster.nodes)}; name one host for each")
    return text


def _read_lines(args: argparse.Namespace, words: Sequence[str]) -> list[ServeLine]:
    """Read the arguments after `--` that are for vLLM."""
    if args.prefill:
        return [_complete_line(args, line) for line in read_role_lines(words)]
    if len(split_lines(words)) > 1:
        raise UsageError(f"there are several lines after --; {PAIR_ADVICE}")
    return [_complete_line(args, read_serve_line(words))]


def _read_stdin() -> list[str]:
    """Return the blocks as if they were quoted arguments. A line `--` separates them."""
    if sys.stdin.isatty():
        print("paste the block, and press Ctrl-D on an empty line", file=sys.stderr)
    content = sys.stdin.buffer.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise UsageError(f"stdin has more than {MAX_FILE_BYTES // 1024} KB; pass only the block of the model's guide")
    text = read_clean_text(content, "stdin")
    if not text.strip():
        raise UsageError("stdin is empty; pass the block of the model's guide")
    blocks = re.split(r"(?m)\n?^[ \t]*(--)[ \t]*$\n?", text)
    return [block for block in blocks if block.strip()]


def _complete_line(args: argparse.Namespace, line: ServeLine) -> ServeLine:
    """Complete a line with the options."""
    # Both programs have --config.
    if options := [flag for flag in line.args if flag.replace("-", "_") in args and flag != "config"]:
        raise UsageError(f"--{options[0]} is an option of init; put it before --")
    notes = list(line.notes)
    if args.model and line.model not in ("", args.model):
        notes.append(f"--model replaces {format_unknown(line.model)}")
    if (args.tensor_parallel and line.tensor_parallel) or (args.data_parallel and line.data_parallel):
        notes.append("a parallel size is given twice, and the one after -- is used")
    # That is vLLM's default, on which the command's other sizes rely.
    default_tensor = 1 if line.is_sized else 0
    return replace(
        line,
        notes=notes,
        tensor_parallel=line.tensor_parallel or args.tensor_parallel or default_tensor,
        data_parallel=line.data_parallel or args.data_parallel or 0,
    )


def _read_choices(args: argparse.Namespace, file: Path, spares: Sequence[str], prefill: Sequence[str]) -> Choices:
    words, pool_programs = take_pool_programs(_read_stdin() if args.extra == ["-"] else args.extra)
    lines = _read_lines(args, words)
    models = sorted({os.path.normpath(line.model) for line in lines if line.model})
    if len(models) > 1 and not args.model:
        raise UsageError(
            f"the lines have the models {' and '.join(models)}; use the same value in both, or pass --model"
        )
    model = args.model or next(iter(models), "")
    if not model:
        raise UsageError("--model is missing; specify the model directory on the hosts")
    reject_unknown("the model", model)
    if args.hosts and not os.path.isabs(model):
        raise UsageError(f"model {model}: use the absolute path that its directory has on the hosts")
    model = os.path.abspath(model)
    name = args.name or re.sub("[^a-z0-9.]+", "-", name_model(model).lower()).strip("-.")[:63] or "serving"
    if not re.fullmatch(NAME_PATTERN, name):
        raise UsageError(f"--name {name!r}: use letters, digits, dots and dashes")
    receivers = {}
    for kind, _, path in (text.partition("=") for text in args.notify):
        if kind not in RECEIVERS or not os.path.isfile(path):
            raise UsageError(
                f"--notify: use KIND=FILE, with one of {', '.join(RECEIVERS)} and a file that has the URL"
            )
        relative = os.path.relpath(path, file.parent)
        receivers[kind] = os.path.abspath(path) if relative.startswith("..") else f"./{relative}"
    deploy = build_deploy_keys(args, file.parent)
    return Choices(name, model, str(args.address or ""), spares, lines, receivers, deploy, prefill, pool_programs)
