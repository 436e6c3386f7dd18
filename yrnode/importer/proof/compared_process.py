"""A process in the form in which that of a script and that of the cluster file are compared."""

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from yrnode.importer.model import coordinator
from yrnode.importer.model.partial_values import OWN_ADDRESS
from yrnode.importer.model.started_process import StartedProcess, is_address, is_python
from yrnode.importer.proof.command_line import Settings, join_values, read_command_line, split_flags
from yrnode.importer.proof.vllm_settings import read_vllm_settings
from yrnode.model.routing import Role

VLLM = "vLLM"
ETCD = "etcd"
WORKER = "worker"
COMMAND = "command"
"""A router or a service."""
VLLM_ROUTER_LISTS = {Role.REGULAR: "--worker-urls", Role.PREFILL: "--prefill", Role.DECODE: "--decode"}
_PROXY_LISTS = ("--prefiller-hosts", "--decoder-hosts")
SERVER_LISTS = (*_PROXY_LISTS, *VLLM_ROUTER_LISTS.values())
"""The flags whose values are `host:port` of each server."""
PROGRAM = "the program"
"""The name of a setting. With its blank, it cannot be that of a variable."""
UNSET = "(unset)"
_OWN_HOST = re.compile(r"^(localhost|127\.0\.0\.1|0\.0\.0\.0)(?=:)")
_ADDRESS_SETTINGS = (
    *("HCCL_IF_IP", "VLLM_HOST_IP", "DS_WORKER_ADDR", "--host", "--node-ip-address"),
    *("--advertise-client-urls", "--worker_address"),
)
_IPV4 = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w.])")
_REMOTE_H2D = f"--{coordinator.REMOTE_H2D_FLAGS[0]}"
_WORKER_OPTIONS = {
    **{"--timeout": "-t", "--datasystem_home_dir": "-d", "-l": "--localalloc"},
    **dict.fromkeys(coordinator.WORKER_OPTIONS, "-w"),
    **{f"--{name}": _REMOTE_H2D for name in coordinator.REMOTE_H2D_FLAGS},
    **{"-N": "--cpunodebind", "-C": "--physcpubind", "-i": "--interleave", "-p": "--preferred", "-m": "--membind"},
}


@dataclass(frozen=True, eq=False)
class ComparedProcess:
    started: StartedProcess
    kind: str
    settings: Settings
    """The program, its arguments and flags, its variables, and `source FILE` for each sourced script."""
    config: Sequence[str] | None
    """The file of vLLM's `--config` as a command line. None if there is none, or it cannot be read."""

    @property
    def title(self) -> str:
        """The name of its program, such as `vLLM`, `ray` or `proxy.py`."""
        if self.kind != COMMAND:
            return self.kind
        program = self.settings[PROGRAM]
        if is_python(program):
            program = self.settings.get("argument 1") or self.settings.get("-m", "python").partition(" ")[0]
        return os.path.basename(program)

    def list_addresses(self) -> list[str]:
        """List the addresses that its node may have. Empty if it could be any node."""
        if self.started.address:
            return [self.started.address]
        values = [self.settings.get(name, "") for name in _ADDRESS_SETTINGS] + list(self.started.address_hints)
        return list(dict.fromkeys(filter(_identifies_node, _IPV4.findall(" ".join(values)))))


def describe_process(started: StartedProcess, config: Sequence[str] | None = None) -> ComparedProcess:
    program, *words = started.argv
    if is_python(program) and words[:2] == ["-m", "vllm_router.launch_router"]:
        program = os.path.join(os.path.dirname(program), "vllm-router")
        words = words[2:]
    name = os.path.basename(program)
    if started.serve_arguments is not None:
        kind, flags = VLLM, read_vllm_settings(started, config or ())
    elif name == "etcd" and words != ["--version"]:
        kind, flags = ETCD, read_command_line(words, lambda flag: f"--{flag.lstrip('-')}")
    elif name == "dscli" and words[:1] == ["start"] and not coordinator.is_coordinator_command(started.argv):
        kind, flags = WORKER, _read_worker_flags(words[1:], started.wrappers)
    elif name == "vllm-router":
        kind, flags = COMMAND, _read_vllm_router_flags(words)
    else:
        kind, flags = COMMAND, _read_command_flags(program, words)
    settings = {
        PROGRAM: program,
        **flags,
        **dict.fromkeys(started.unset, UNSET),
        **{name: _normalize_variable(name, value) for name, value in started.env.items()},
        **{f"source {os.path.normpath(path)}": "sourced" for path in started.sourced},
    }
    return ComparedProcess(started, kind, settings, config)


def _normalize_variable(name: str, value: str) -> str:
    """Remove the empty parts of a search path.

    They mean the working directory, which a script gets only by accident.
    """
    return ":".join(filter(None, value.split(":"))) if name.endswith("PATH") else value


def _read_worker_flags(words: Sequence[str], wrappers: Sequence[str]) -> Settings:
    """Read the flags of a worker, together with those of numactl, which dscli also takes."""

    def normalize_name(written: str) -> str:
        name = written[:2] + written[2:].replace("-", "_")
        return _WORKER_OPTIONS.get(name, name)

    numa = wrappers[1:] if wrappers and os.path.basename(wrappers[0]) == "numactl" else ()
    flags = {"--enable_huge_tlb": "false"} | read_command_line([*numa, *words], normalize_name)
    if flags.get(_REMOTE_H2D) == join_values([""]):
        del flags[_REMOTE_H2D]
    for name, value in flags.items():
        if name.startswith("--enable_"):
            flags[name] = {"1": "true", "0": "false"}.get(value, value.lower())
    return flags


def _read_command_flags(program: str, words: list[str]) -> Settings:
    # `python -u` changes only when the output appears.
    words = words[1:] if is_python(program) and words[:1] == ["-u"] else words
    if any(name == "--prefiller-hosts" for name, _ in split_flags(words)[1]):
        return _read_proxy_flags(words)
    return read_command_line(words)


def _read_proxy_flags(words: Sequence[str]) -> Settings:
    """Read the flags of vllm-ascend's sample proxies, which accept the singular of their lists too."""
    flags = read_command_line(words, lambda name: re.sub(r"^(--(prefiller|decoder)-(host|port))$", r"\1s", name))
    for name in _PROXY_LISTS:
        ports_name = name.replace("hosts", "ports")
        hosts = flags.get(name, "").split()
        if hosts and len(hosts) == len(flags.get(ports_name, "").split()):
            flags[name] = _join_servers(map(":".join, zip(hosts, flags.pop(ports_name).split(), strict=True)))
    return {"--host": "localhost", "--port": "8000"} | flags


def _read_vllm_router_flags(words: Sequence[str]) -> Settings:
    flags = read_command_line(words)
    for name in flags.keys() & set(VLLM_ROUTER_LISTS.values()):
        flags[name] = _join_servers(url.removeprefix("http://").rstrip("/,") for url in flags[name].split())
    return {"--host": "localhost", "--port": "30000"} | flags


def _join_servers(servers: Iterable[str]) -> str:
    return " ".join(_OWN_HOST.sub(OWN_ADDRESS, server) for server in servers)


def _identifies_node(text: str) -> bool:
    return is_address(text) and not text.startswith("127.")
