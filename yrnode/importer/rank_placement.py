"""Find the node of each process whose script is not in a folder that is named after an address."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from yrnode.importer.addresses import is_loopback, list_own_addresses, resolve_localhost
from yrnode.importer.flags import HostPort
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import StartedProcess, is_address
from yrnode.importer.proxy import DECODE, PREFILL
from yrnode.importer.script_reader import ScriptContents, classify_processes
from yrnode.importer.vllm import ServeCommand
from yrnode.model.grouping import group_pairs


def place_processes(processes: Sequence[StartedProcess], notes: ImportNotes) -> list[StartedProcess]:
    """Return the processes, each with the address of its node if the scripts contain it anywhere."""
    placement = _Placement(classify_processes(processes, ImportNotes()))
    placement.use_proxy_lists(notes)
    placement.use_folders()
    return [process.place_on(address) if (address := placement.get(process)) else process for process in processes]


class _Placement:
    """A process without an address of its own runs on the node of the other processes of its script."""

    def __init__(self, contents: ScriptContents) -> None:
        self._contents = contents
        self._others = [*(proxy.process for proxy in contents.proxies), *contents.services]
        self._listed = dict(_find_in_proxies(contents))
        self._by_id: dict[int, str] = {}
        self._by_origin: dict[ScriptLine, str] = {}
        candidates = [(process, list_own_addresses(process)) for process in self._others]
        candidates += ((server.process, _list_server_addresses(server)) for server in contents.servers)
        hosts = [*(host for _, found in candidates for host in found), *self._listed.values()]
        self._has_network = not all(map(is_loopback, hosts))
        for process, found in candidates:
            self._set(process, next(filter(self._identifies_node, found), ""))

    def _identifies_node(self, address: str) -> bool:
        return not (self._has_network and is_loopback(address))

    def _set(self, process: StartedProcess, address: str) -> None:
        if not address:
            return
        self._by_id[id(process)] = address
        # An address that is known from the start may be that of ssh, which is not the script's node.
        if not process.address and self._by_origin.setdefault(process.origin, address) != address:
            self._by_origin[process.origin] = ""

    def get(self, process: StartedProcess) -> str:
        """Return the address of the process's node, or an empty string if it is not known."""
        return process.address or self._by_id.get(id(process)) or self._by_origin.get(process.origin, "")

    def use_proxy_lists(self, notes: ImportNotes) -> None:
        taken = {self.get(server.process) for server in self._contents.servers}
        hosts = set(self._listed.values())
        for server, host in self._listed.items():
            process = server.process
            known = self.get(process)
            if not self._identifies_node(host):
                self._set(process, known or self.get(self._contents.proxies[0].process))
            elif not known and (host not in taken or process.launch is None):
                self._set(process, host)
            elif known and process.launch and known not in hosts:
                reason = f"the scripts have {known} and {host} for it; the first is used, check it"
                notes.unresolved.add(process.origin, f"node of rank {process.launch.first_rank}", reason)

    def use_folders(self) -> None:
        """Place a proxy or service on the only node of its folder, if the scripts are in several folders."""
        by_folder = defaultdict(set)
        for origin, address in self._by_origin.items():
            by_folder[os.path.dirname(origin.file)].add(address)
        for process in self._others:
            found = by_folder.get(os.path.dirname(process.origin.file), ())
            if len(found) == 1 < len(by_folder) and not self.get(process):
                self._set(process, *found)


def _list_server_addresses(server: ServeCommand) -> list[str]:
    is_first = server.first_rank == server.part == 0 and is_address(server.first_node_address)
    return [*list_own_addresses(server.process), *([server.first_node_address] if is_first else [])]


def _find_in_proxies(contents: ScriptContents) -> Iterator[tuple[ServeCommand, str]]:
    """List the servers whose host follows from the lists of the first proxy."""
    for proxy in contents.proxies[:1]:
        everything = [backend for found in proxy.backends.values() for backend in found]
        for role, backends in (
            ("producer", proxy.backends[PREFILL]),
            ("consumer", proxy.backends[DECODE]),
            ("both", everything),
        ):
            servers = _sort_by_group(s for s in contents.servers if s.role == role and s.port is not None)
            for server, host in _match_backends(servers, backends):
                if is_address(resolve_localhost(host)):
                    yield server, resolve_localhost(host)


def _sort_by_group(servers: Iterable[ServeCommand]) -> list[ServeCommand]:
    groups = group_pairs(((server.head_address, server.rpc_port), server) for server in servers)
    return [server for group in groups.values() for server in sorted(group, key=lambda server: server.first_rank)]


def _match_backends(
    servers: Sequence[ServeCommand], backends: Sequence[HostPort]
) -> Iterable[tuple[ServeCommand, str]]:
    """Pair the servers with their hosts among a proxy's backends.

    A proxy lists all servers in order, or all nodes. A port that is used once identifies a server, too.
    """
    if [server.port for server in servers] == [port for _, port in backends]:
        return zip(servers, (host for host, _ in backends), strict=True)
    ports = Counter(server.port for server in servers)
    by_port = {port: host for host, port in backends}
    if len(by_port) == len(backends) and all(ports[port] <= 1 for port in by_port):
        return ((server, by_port[server.port]) for server in servers if server.port in by_port)
    origins = dict.fromkeys(server.process.origin for server in servers)
    hosts = dict.fromkeys(host for host, _ in backends)
    by_origin = dict(zip(origins, hosts, strict=True)) if len(origins) == len(hosts) else {}
    return ((server, by_origin[server.process.origin]) for server in servers if by_origin)
