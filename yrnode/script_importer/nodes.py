"""Find out which nodes the scripts describe: by address, or by what starts a server if its address is unknown."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.script_reader import ScriptContents
from yrnode.script_importer.vllm import ServeCommand, is_address

_LETTERS = {"producer": "p", "consumer": "d"}


@dataclass
class NodeDraft:
    name: str
    address: str
    """Empty if unknown."""
    servers: list[ServeCommand] = field(default_factory=list)

    @property
    def nic(self) -> str:
        """Its network interface, empty if unknown."""
        return next((server.nic for server in self.servers if server.nic), "")

    @property
    def has_loopback_address(self) -> bool:
        return bool(self.address) and IPv4Address(self.address).is_loopback


class NodeDrafts(list[NodeDraft]):
    """All nodes, in the order of their groups."""

    def __init__(self) -> None:
        super().__init__()
        self._by_server: dict[int, NodeDraft] = {}

    def add(self, letter: str, address: str) -> NodeDraft:
        """Add a node with the next free name, such as p0, p1, d0 or n0."""
        number = sum(node.name.startswith(letter) for node in self)
        self.append(NodeDraft(f"{letter}{number}", address))
        return self[-1]

    def find_by_address(self, address: str) -> NodeDraft | None:
        return next((node for node in self if address and node.address == address), None)

    def get_by_server(self, server: ServeCommand) -> NodeDraft:
        return self._by_server[id(server)]

    def assign_server(self, server: ServeCommand) -> None:
        """Add a server to its node, and the node if it is new."""
        if server.address:
            node = self.find_by_address(server.address)
        else:
            place = server.launched_by, server.role
            same = (n for n in self for s in n.servers if s.launched_by and (s.launched_by, s.role) == place)
            node = next(same, None)
        node = node or self.add(_LETTERS.get(server.role, "n"), server.address)
        node.servers.append(server)
        self._by_server[id(server)] = node

    def get_or_add(self, address: str, source: ScriptLine, notes: ImportNotes) -> NodeDraft:
        """Return the node with this address. Add it, with a note, if no rank runs on it."""
        node = self.find_by_address(address)
        if node is None:
            node = self.add("n", address)
            reason = "no script starts vllm serve on this node; it gets a datasystem worker, but no rank"
            notes.unresolved.add(source, f"{node.name}: {address}", reason)
        return node


def assign_nodes(groups: Iterable[list[ServeCommand]], contents: ScriptContents) -> NodeDrafts:
    """Assign all servers to nodes."""
    nodes = NodeDrafts()
    for servers in groups:
        for server in servers:
            if not server.address and server.first_rank == 0 and is_address(server.head_address):
                server.address = server.head_address
            nodes.assign_server(server)
    # If a single address is missing, and etcd or a worker has a single address that no server has, it is this one.
    hosts = {worker.host for worker in contents.workers} | {member.host for member in contents.etcds}
    free = [host for host in hosts if is_address(host) and nodes.find_by_address(host) is None]
    unknown = [node for node in nodes if not node.address]
    if len(unknown) == len(free) == 1:
        unknown[0].address = free[0]
    return nodes
