"""Add the services and variables of a KV pool to the file that `yrnode init` writes. No side effects."""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from yrnode.config import kv_pools
from yrnode.config.cluster import Cluster
from yrnode.config.kv_pools import CLIENT_VARIABLES, MASTER_VARIABLE, MEMCACHE, META_VARIABLE, MOONCAKE, PoolFile
from yrnode.config.layout import list_node_groups
from yrnode.config.ports import list_node_ports
from yrnode.config.service import ADDRESS_PLACEHOLDER
from yrnode.config.text_edits import set_value
from yrnode.deploy.containers.mounts import CONFIG_DIR
from yrnode.deploy.init.kv_pool_blocks import PoolProgram
from yrnode.deploy.init.recommendation import Choices, format_value
from yrnode.importer.addresses import is_loopback
from yrnode.importer.model.started_process import StartedProcess, is_address
from yrnode.importer.service_entries import choose_check, hide_address
from yrnode.importer.services import name_service
from yrnode.importer.yaml_writer import write_yaml
from yrnode.model.errors import UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.programs.vllm.preflight.rank_setup import list_cluster_setups

_FILE_NAMES = {MOONCAKE: "mooncake.json", MEMCACHE: "mmc-local.conf"}
_MASTER_NAMES = {MOONCAKE: "mooncake_master", MEMCACHE: "the MetaService"}
_ADD_BLOCK = "pass the guide's block for it after a further --, or add it to services"
_NO_PROVIDER = f"on A3, memcache needs a standalone provider of memory on each host; {_ADD_BLOCK}"


def list_files(choices: Choices) -> list[str]:
    """List the files that the pool may have on the hosts."""
    if not choices.pool_programs:
        return kv_pools.list_pool_files(line.env for line in choices.lines)
    defaults = {variable: _choose_client_file(pool, choices) for pool, variable in CLIENT_VARIABLES.items()}
    return kv_pools.list_pool_files([*_list_variables(choices), defaults])


def _list_variables(choices: Choices) -> list[Mapping[str, str]]:
    return [*(line.env for line in choices.lines), *(program.process.env for program in choices.pool_programs)]


def _find_variable(name: str, tables: Sequence[Mapping[str, str]]) -> str:
    return next((env[name] for env in tables if name in env), "")


def _choose_client_file(pool: str, choices: Choices) -> str:
    """Choose the file for ranks whose block names none. That of a provider would not fit them."""
    masters = [program.process.env for program in choices.pool_programs if program.is_master]
    tables = [*(line.env for line in choices.lines), *masters]
    beside = os.path.dirname(_find_variable(META_VARIABLE, tables)) if pool == MEMCACHE else ""
    return _find_variable(CLIENT_VARIABLES[pool], tables) or os.path.join(beside or CONFIG_DIR, _FILE_NAMES[pool])


def add_kv_pools(
    text: str, cluster: Cluster, choices: Choices, files: Mapping[str, Mapping[str, PoolFile]]
) -> tuple[str, list[str]]:
    """Add the pools' services and variables, and return the new text and notes.

    `files`: the pools' files, by node and path. Raises UsageError.
    """
    setups = list(list_cluster_setups(cluster))
    users = group_pairs((pool, s.group) for s in setups for pool in kv_pools.list_used_pools(s.connectors))
    for program in choices.pool_programs:
        if program.pool not in users:
            cause = f"a block starts a program of {program.pool}, but no AscendStoreConnector has that backend"
            raise UsageError(f"{cause}; correct --kv-transfer-config, or remove the block")
    notes = [note for program in choices.pool_programs for note in program.notes]
    services: dict[str, Any] = {}
    for pool, groups in users.items():
        section = _PoolSection(pool, list(dict.fromkeys(groups)), cluster, choices, files)
        text = section.add_client_variable(text)
        section.add_services()
        services |= section.services
        notes += section.notes
    text += write_yaml({"services": services}, {}) if services else ""
    return text, list(dict.fromkeys(notes))


@dataclass
class _PoolSection:
    """The part of the cluster file for one pool. `groups`: those that use it."""

    pool: str
    groups: Sequence[str]
    cluster: Cluster
    choices: Choices
    files: Mapping[str, Mapping[str, PoolFile]]
    services: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def add_client_variable(self, text: str) -> str:
        variable = CLIENT_VARIABLES[self.pool]
        lacking = [name for name in self.groups if variable not in self.cluster.groups[name].env]
        if not lacking:
            return text
        path = _choose_client_file(self.pool, self.choices)
        self.notes.append(
            f"the block of {shorten_names(lacking)} does not set {variable}, so it is {path}; "
            "if the pool's file is elsewhere, change it under env"
        )
        return set_value(text, ["env", variable], format_value(path))

    def add_services(self) -> None:
        programs = {each.is_master: each for each in self.choices.pool_programs if each.pool == self.pool}
        if master := programs.get(True):
            self._add_master(master)
        else:
            missing = f"nothing in the file starts {_MASTER_NAMES[self.pool]}, which the {self.pool} pool needs"
            self.notes.append(f"{WARNING_MARK}{missing}; unless it runs elsewhere, {_ADD_BLOCK}")
        if provider := programs.get(False):
            self._add_providers(provider.process)
        elif self.pool == MEMCACHE:
            self.notes.append(_NO_PROVIDER)

    def _add_master(self, program: PoolProgram) -> None:
        process = program.process
        if self.pool == MEMCACHE and (path := _find_variable(META_VARIABLE, _list_variables(self.choices))):
            process = replace(process, env={META_VARIABLE: path, **process.env})
        node = self._choose_master_node(process)
        address = self.cluster.nodes[node].address
        taken = {port for use in list_node_ports(self.cluster, node) for port in range(use.first, use.last + 1)}
        process = self._move_http_port(hide_address(process, address), taken)
        master = kv_pools.describe_master(process.argv, process.env, self.files[node])
        name = name_service(process.argv)
        check = choose_check(process, master, taken)
        self._add_entry(name, process, [node], self.groups, check)
        place = f"{address}:{master.rpc.port}" if master and master.rpc else address
        self.notes.append(f"service {name} runs on {node}; the pool's files must name {place} as the master")
        host = kv_pools.parse_mooncake_flags(process.argv).get("rpc_address", "")
        if is_address(host) and not is_loopback(host):
            problem = f"--rpc_address {host} of mooncake_master is not the address of a node in the file"
            self.notes.append(f"{WARNING_MARK}{problem}; unless {node} has it too, change it to {address}")
        if not check:
            self.notes.append(f"service {name} has no check yet; once its ports are known, yrnode check names one")

    def _choose_master_node(self, process: StartedProcess) -> str:
        """Choose the node whose address the flags, variables or files give the master, or else the first one."""
        nodes = {
            node.address: name for name, node in self.cluster.nodes.items() if name not in self.cluster.spares.nodes
        }
        named = [kv_pools.parse_mooncake_flags(process.argv).get("rpc_address", "")]
        named += (line.env.get(MASTER_VARIABLE, "").partition(":")[0] for line in self.choices.lines)
        named += (file.master.host for files in self.files.values() for file in files.values() if file.master)
        return next((nodes[host] for host in named if host in nodes), next(iter(nodes.values())))

    def _move_http_port(self, process: StartedProcess, taken: set[int]) -> StartedProcess:
        """Give mooncake_master another HTTP port if its default is taken.

        That default is among the usual ports of ranks, and no file of the pool names it.
        """
        master = kv_pools.describe_master(process.argv, process.env, {})
        is_default = "metrics_port" not in kv_pools.parse_mooncake_flags(process.argv)
        if not (self.pool == MOONCAKE and is_default and master and master.http and master.http.port in taken):
            return process
        port = next(port for port in itertools.count(master.http.port) if port not in taken)
        self.notes.append(f"port {master.http.port} is in use, so mooncake_master gets --metrics_port={port}")
        return replace(process, argv=(*process.argv, f"--metrics_port={port}"))

    def _add_providers(self, process: StartedProcess) -> None:
        """Add a provider of memory on each node that runs ranks of the pool.

        A group waits only for the providers on its own nodes, so that a lost node does not delay the others.
        """
        host = kv_pools.parse_mooncake_flags(process.argv).get("host", "")
        if is_address(host):
            self.notes.append(
                f"--host {host} of the provider becomes {ADDRESS_PLACEHOLDER}, the address of each node"
            )
            process = replace(process, argv=tuple(_replace_host(process.argv, host)))
        users = {
            node: tuple(group for group in list_node_groups(self.cluster, node) if group in self.groups)
            for node in self.cluster.nodes
        }
        by_groups = group_pairs((groups, node) for node, groups in users.items() if groups)
        for number, (groups, nodes) in enumerate(by_groups.items(), 1):
            self._add_entry(f"{self.pool}-provider{number}", process, nodes, groups, "")
        self.notes.append(f"each host with ranks runs a provider of memory for {self.pool} as a service")

    def _add_entry(
        self, name: str, process: StartedProcess, nodes: Sequence[str], groups: Sequence[str], check: str
    ) -> None:
        argv = (*process.wrappers, *process.argv)
        entry = {"argv": argv, "nodes": nodes, "env": process.env, "check": check, "needed_by": groups}
        self.services[name] = {key: value for key, value in entry.items() if value}


def _replace_host(argv: Sequence[str], host: str) -> list[str]:
    """Replace the host by the address placeholder. The same host with a port is the master, and stays."""
    return [
        word.removesuffix(host) + ADDRESS_PLACEHOLDER if word.rpartition("=")[2] == host else word for word in argv
    ]
