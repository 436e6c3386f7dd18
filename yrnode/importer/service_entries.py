"""Build the `services` of the cluster file. For example, `mooncake_master --port 50088` becomes

mooncake-master:
  argv: [mooncake_master, --port, 50088]
  nodes: [n0]
  check: http://<address>:9003/health
  needed_by: [serve]
"""

import re
from collections.abc import Container, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from yrnode.config.kv_pools import Master
from yrnode.config.layout import LOOPBACK
from yrnode.config.service import ADDRESS_PLACEHOLDER
from yrnode.config.yaml import KeyPath
from yrnode.importer import services
from yrnode.importer.addresses import is_loopback
from yrnode.importer.groups import YamlTable
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.nodes import NodeDraft, NodeDrafts
from yrnode.importer.proxy import find_program_name
from yrnode.importer.rank_settings import format_env, remove_derived_env
from yrnode.importer.ray_clusters import RayCluster
from yrnode.importer.script_paths import make_absolute
from yrnode.importer.vllm import DEVICES, ServeCommand, parse_devices


def format_command(process: StartedProcess, notes: ImportNotes) -> list[str]:
    """Format a command line for the cluster file. The component runs in a directory of its own."""
    name = find_program_name(process.argv)
    is_file = name.endswith(".py") or "/" in name
    path = make_absolute(name, process) if is_file else name
    if is_file and not path.startswith("/"):
        notes.unresolved.add(process.source, name, "relative to where the script was run; use its absolute path")
    for word in process.argv:
        if not partial_values.is_known(word):
            notes.unresolved.add(process.source, word, "not known; set it in the cluster file")
    return [partial_values.format_unknown(path if word == name else word) for word in process.argv]


def choose_check(process: StartedProcess, master: Master | None, taken: Container[int | None]) -> str:
    """Choose the `check` of a service, or an empty string if no port is known.

    `taken`: the ports of others, which a master's check avoids.
    """
    if master is None:
        port = services.find_port(process)
        host = LOOPBACK if is_loopback(services.find_listen_host(process)) else ADDRESS_PLACEHOLDER
        return f"tcp://{host}:{port}" if port else ""
    if master.http and master.http.port not in taken:
        return master.health_url
    return master.rpc.format_url("tcp") if master.rpc and master.rpc.port not in taken else ""


@dataclass
class ServiceEntries:
    groups: Mapping[str, Sequence[ServeCommand]]
    nodes: NodeDrafts
    notes: ImportNotes
    comments: dict[KeyPath, str]
    served_ports: Set[int | None]
    """The ports of the servers and proxies."""
    entries: YamlTable = field(default_factory=dict)

    def add_service(self, process: StartedProcess) -> None:
        if not services.is_known_to_keep_running(process):
            reason = (
                "imported as a service, which restarts when it exits; remove it from services if it should run "
                "only once"
            )
            self.notes.unresolved.add(process.source, process.text, reason)
        node = self.nodes.assign_or_guess(process, "its nodes under services", self.notes)
        self._add(process, node, process.env, {"needed_by": self._list_dependent_groups(process)})

    def add_ray(self, cluster: RayCluster) -> None:
        names = [name for name, servers in self.groups.items() if any(servers is group for group in cluster.groups)]
        for daemon in cluster.daemons:
            node = self.nodes.assign(daemon)
            if not cluster.is_part_of_group:
                self._add(daemon, node, daemon.env, {"needed_by": names})
                continue
            # It gets the variables of the ranks on its node.
            server = next(server for server in cluster.groups[0] if self.nodes.assign(server.process) is node)
            env = remove_derived_env(daemon, daemon.env, node, None, self.notes)
            if len(server.devices) == server.device_count and parse_devices(env) == server.devices:
                del env[DEVICES]
            self._add(daemon, node, env, {"part_of": names[0]})

    def _add(self, process: StartedProcess, node: NodeDraft, env: Mapping[str, str], relation: YamlTable) -> None:
        """Add a service, or only a node if it runs with the same settings on another one."""
        name = services.name_service(process.argv)
        if not node.has_loopback_address:
            process = hide_address(process, node.address)
        argv = format_command(process, self.notes)
        if name in (services.RAY_HEAD, services.RAY_WORKER) and "--block" not in argv:
            argv.insert(argv.index("start") + 1, "--block")
        check = choose_check(process, services.find_master(process), self.served_ports)
        settings = {
            "argv": argv,
            "env": format_env(process, {variable: process.env[variable] for variable in env}, self.notes),
            "check": check,
            **relation,
        }
        settings = {key: value for key, value in settings.items() if value}
        for entry in self.entries.values():
            if entry == {**settings, "nodes": entry["nodes"]} and node.name not in entry["nodes"]:
                entry["nodes"].append(node.name)
                return
        key = next(
            k for n in range(1, len(self.entries) + 2) if (k := f"{name}{n if n > 1 else ''}") not in self.entries
        )
        self.entries[key] = {"argv": argv, "nodes": [node.name], **settings}
        if name == services.META_SERVICE and not check:
            self.comments["services", key] = "add the check that yrnode check names on its node"

    def _list_dependent_groups(self, process: StartedProcess) -> list[str]:
        """List the groups that use a KV pool, name the service's port, or start after it in its script."""
        if services.name_service(process.argv) in services.POOL_SERVICES:
            return [name for name, (head, *_) in self.groups.items() if head.transfer_config] or list(self.groups)
        mention = re.compile(rf":{services.find_port(process)}\b")
        return [
            name
            for name, servers in self.groups.items()
            if mention.search(f"{servers[0].args} {servers[0].env}")
            or any(s.source.file == process.source.file and s.source > process.source for s in servers)
        ]


def hide_address(process: StartedProcess, address: str) -> StartedProcess:
    """Write the address of the node as a placeholder, so that one entry fits all nodes."""
    own = re.compile(rf"(?<![\d.]){re.escape(address)}(?![\d.])" if address else "(?!)")
    placed = process.place_on(ADDRESS_PLACEHOLDER)
    argv = tuple(own.sub(ADDRESS_PLACEHOLDER, word) for word in placed.argv)
    env = {name: own.sub(ADDRESS_PLACEHOLDER, value) for name, value in placed.env.items()}
    return replace(process, argv=argv, env=env)
