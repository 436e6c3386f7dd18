"""Convert the flags and variables of a rank, without those that yrnode sets itself to the same value."""

import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from yrnode.config.npu_copy import REMOTE_H2D
from yrnode.importer.addresses import ALL_ADDRESSES, NIC_VARIABLES
from yrnode.importer.flags import parse_host_port
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.nodes import NodeDraft
from yrnode.importer.vllm import API_SERVERS, ServeCommand, VllmArgs
from yrnode.model.secrets import REDACTED, is_secret_name
from yrnode.programs.base.spec.environment import ENGINE_PREFIXES

WORKER_PORT = 18481
INHERITED_VARIABLES = ("PATH", "HOME", "LD_LIBRARY_PATH", "PYTHONPATH", "LD_PRELOAD", "TMPDIR", "LANG")
"""Variables that yrnode passes on from its own environment, so that `${NAME}` has a value."""
_REFERENCE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)\}")
_RESERVED_PREFIXES = ("YRNODE_", "ETCD_", "ETCDCTL_")
_DEFAULT_ARGS = {"enable-server-load-tracking": True, "enable-mfu-metrics": True, "shutdown-timeout": "10"}
_CLIENT_LOGS = "DATASYSTEM_CLIENT_LOG_DIR"
_UNKNOWN_KEY = f"$UNKNOWN_{secrets.token_hex(16)}"
"""A random API key in place of an unknown one. Its $ gets a warning until the user replaces it."""
_REPLACED_KEY = (
    "the file cannot have this key, so it has a random one; export the key in a script of env_from instead"
)


def remove_derived_args(
    server: ServeCommand, given: VllmArgs, node: NodeDraft, head_address: str, notes: ImportNotes
) -> VllmArgs:
    """Return the given flags of a server that yrnode does not set. `head_address`: that of the group's first node."""
    args = {name: value for name, value in given.items() if _DEFAULT_ARGS.get(name) != value}
    host = args.get("host")
    if isinstance(host, str):
        if not partial_values.is_known(host):
            reason = f"vLLM listens on {ALL_ADDRESSES}, if its node has an address of its own"
            notes.dropped.add(server.source, f"--host {host}", reason)
            del args["host"]
        elif host == (node.address if node.has_loopback_address else ALL_ADDRESSES):
            del args["host"]
    if server.mode != "external" and args.get(API_SERVERS) == "1":
        del args[API_SERVERS]
    if server.nodes_per_rank > 1 and _may_be_address(str(args.get("master-addr", "")), head_address):
        args.pop("master-addr", None)
    if server.group_size > 1 and server.head_address and not _may_be_address(server.head_address, head_address):
        args["data-parallel-address"] = server.head_address
    return args


def remove_derived_env(
    process: StartedProcess,
    given: Mapping[str, str],
    node: NodeDraft,
    datasystem: Mapping[str, Any] | None,
    notes: ImportNotes,
) -> dict[str, str]:
    """Return the given variables that yrnode does not set for the ranks of the node.

    `datasystem`: that section of the file, if the group has `kv_connector.ascend_store`.
    """
    env = dict(given)
    derived = {"PYTHONHASHSEED": "0"}
    if datasystem is not None and datasystem.get("remote_h2d"):
        derived[REMOTE_H2D] = "1"
    nic_variables = ("GLOO_SOCKET_IFNAME",) if node.has_loopback_address else NIC_VARIABLES
    if node.nic:
        derived |= dict.fromkeys(nic_variables, node.nic)
    for name, value in derived.items():
        if env.get(name) == value:
            del env[name]
    for name in nic_variables:
        if not partial_values.is_known(env.get(name, "")):
            reason = "yrnode finds the interface by the address of the node"
            notes.dropped.add(_locate_variable(process, name), f"{name}={env.pop(name)}", reason)
    for name in ("VLLM_HOST_IP",) if node.has_loopback_address else ("VLLM_HOST_IP", "HCCL_IF_IP"):
        if name in env and _may_be_address(env[name], node.address):
            del env[name]
    if "DS_WORKER_ADDR" in env:
        host, port = parse_host_port(env["DS_WORKER_ADDR"])
        if (
            datasystem is not None
            and port == datasystem.get("port", WORKER_PORT)
            and _may_be_address(host, node.address)
        ):
            del env["DS_WORKER_ADDR"]
        elif node.address and port is not None and not partial_values.is_known(host):
            env["DS_WORKER_ADDR"] = f"{node.address}:{port}"
    if datasystem is not None and env.get(_CLIENT_LOGS, "").startswith("~"):
        reason = "bash does not expand ~ in quotes; each rank has its own directory in log_dir"
        notes.dropped.add(_locate_variable(process, _CLIENT_LOGS), f"{_CLIENT_LOGS}={env.pop(_CLIENT_LOGS)}", reason)
    return env


def _may_be_address(host: str, address: str) -> bool:
    """Return whether the host has the address of a node, or one of the two is unknown."""
    return host == address or not (partial_values.is_known(host) and address)


def _locate_variable(process: StartedProcess, name: str) -> ScriptLine:
    return process.variable_lines.get(name, process.source)


def format_env(process: StartedProcess, env: Mapping[str, str], notes: ImportNotes) -> dict[str, str]:
    """Format variables for the cluster file, where `${NAME}` is the value that NAME had before."""
    found: dict[str, str] = {}
    for name, value in env.items():
        source = _locate_variable(process, name)
        text = f"{name}={REDACTED if is_secret_name(name) else value}"
        if name.startswith(_RESERVED_PREFIXES):
            notes.dropped.add(source, text, "reserved: yrnode and etcd use variables with this prefix")
            continue
        if name == "VLLM_API_KEY" and (_REFERENCE.search(value) or not partial_values.has_only_variables(value)):
            notes.unresolved.add(source, text, _REPLACED_KEY)
            found[name] = _UNKNOWN_KEY
            continue
        if _REFERENCE.search(value):
            reason = "omitted because the cluster file would replace its ${…}; export it in a script of env_from"
            notes.not_read.add(source, text, reason)
            continue
        if not partial_values.has_only_variables(value):
            notes.unresolved.add(source, text, "not known; set it in the cluster file")
        # The scripts of env_from export search paths, but may not export other variables.
        extended = [name] if name.endswith("PATH") or name.startswith(ENGINE_PREFIXES) else []
        for other in partial_values.list_unknown_variables(value):
            if other not in (*INHERITED_VARIABLES, *extended, *found, *process.commands):
                reason = f"{other} is not set by the script, and yrnode does not pass it on; add it to env"
                notes.unresolved.add(source, text, reason)
        found[name] = partial_values.format_unknown(value)
    return found


def list_unset_variables(
    servers: Sequence[ServeCommand], env: Sequence[Mapping[str, str]], notes: ImportNotes
) -> list[str]:
    """List the variables that the servers of a group unset, except those that one of them sets."""
    found: dict[str, ServeCommand] = {}
    for server in servers:
        for name in server.process.unset:
            found.setdefault(name, server)
    for name, server in list(found.items()):
        if any(name in table for table in env):
            del found[name]
            notes.not_read.add(server.source, f"unset {name}", "another rank of the group sets it")
    return list(found)
