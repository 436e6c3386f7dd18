"""Find the node of each process whose script is not in a folder that is named after an address."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from yrnode.script_importer.addresses import is_address, is_loopback, list_own_addresses, resolve_localhost
from yrnode.script_importer.flags import HostPort
from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.model.started_process import StartedProcess
from yrnode.script_importer.proxy import DECODE, PREFILL
from yrnode.script_importer.script_reader import ScriptContents, classify_processes
from yrnode.script_importer.vllm import ServeCommand


def place_processes(processes: Sequence[StartedProcess], notes: ImportNotes) -> list[StartedProcess]:
    """Return the processes, each with the address of its node if the scripts contain it anywhere."""
    contents = classify_processes(processes, ImportNotes())
    others = [*(proxy.process for proxy in contents.proxies), *contents.services]
    own = {id(process): list_own_addresses(process) for process in others}
    own |= {id(server.process): _list_server_addresses(server) for server in contents.servers}
    listed = dict(_find_in_proxies(contents))
    # A loopback address identifies a node only if there are no others.
    hosts = [host for found in own.values() for host in found] + list(listed.values())
    has_network = not all(map(is_loopback, hosts))
    addresses = {
        key: next((h for h in found if not (has_network and is_loopback(h))), "") for key, found in own.items()
    }
    addresses |= {id(process): process.address for process in processes if process.address}
    taken = {addresses[id(server.process)] for server in contents.servers}
    in_lists = {host for proxy in contents.proxies for found in proxy.backends.values() for host, _ in found}
    by_origin = {process.origin: addresses[id(process)] for process in processes if addresses.get(id(process))}
    for server, host in listed.items():
        process = server.process
        known = addresses[id(process)] or by_origin.get(process.origin, "")
        if is_loopback(host) and has_network:
            # It runs beside the proxy.
            addresses[id(process)] = known or addresses[id(contents.proxies[0].process)]
        elif not known and (host not in taken or process.launch is None):
            addresses[id(process)] = by_origin[process.origin] = host
        elif process.launch and known and known not in in_lists and not is_loopback(host):
            reason = f"the scripts have {known} and {host} for it; the first is used, check it"
            notes.unresolved.add(process.origin, f"node of rank {process.launch.first_rank}", reason)
    by_folder = _find_folder_addresses(by_origin)
    for process in others:
        if not addresses[id(process)] and process.origin not in by_origin:
            addresses[id(process)] = by_folder.get(os.path.dirname(process.origin.file), "")
    found = (addresses.get(id(process)) or by_origin.get(process.origin, "") for process in processes)
    return [p.place_on(address) if address else p for p, address in zip(processes, found, strict=True)]


def _list_server_addresses(server: ServeCommand) -> list[str]:
    is_first = server.first_rank == server.part == 0 and is_address(server.first_node_address)
    return [*list_own_addresses(server.process), *([server.first_node_address] if is_first else [])]


def _find_folder_addresses(by_origin: dict[ScriptLine, str]) -> dict[str, str]:
    """If the scripts are in several folders, a folder with a single address belongs to that node."""
    by_folder = defaultdict(set)
    for origin, address in by_origin.items():
        by_folder[os.path.dirname(origin.file)].add(address)
    return {folder: found.pop() for folder, found in by_folder.items() if len(found) == 1 < len(by_folder)}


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
    groups = defaultdict(list)
    for server in servers:
        groups[server.head_address, server.rpc_port].append(server)
    return [server for group in groups.values() for server in sorted(group, key=lambda server: server.first_rank)]


def _match_backends(
    servers: Sequence[ServeCommand], backends: Sequence[HostPort]
) -> Iterable[tuple[ServeCommand, str]]:
    """A proxy lists all servers in order, or all nodes. A port that is used once identifies a server, too."""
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
