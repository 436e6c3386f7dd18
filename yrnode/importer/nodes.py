"""Find out which nodes the scripts describe: by address, or by their scripts if the address is unknown."""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from yrnode.config.cluster import NIC_PATTERN
from yrnode.importer.addresses import find_nic, is_loopback
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import StartedProcess, is_address
from yrnode.importer.script_reader import ScriptContents
from yrnode.importer.vllm import ServeCommand

_LETTERS = {"producer": "p", "consumer": "d"}


@dataclass
class NodeDraft:
    name: str
    address: str
    """The node's address, or an empty string if it is not known."""
    source: ScriptLine
    """The first command that runs on it."""
    nic: str = ""
    """Its network interface, empty if unknown."""

    @property
    def has_loopback_address(self) -> bool:
        return is_loopback(self.address)


class NodeDrafts(list[NodeDraft]):
    """All nodes, in the order of their groups."""

    def __init__(self) -> None:
        super().__init__()
        self._by_place: dict[str | ScriptLine, NodeDraft] = {}
        self._counts: Counter[str] = Counter()

    def _add(self, letter: str, address: str, source: ScriptLine) -> NodeDraft:
        """Add a node with the next free name, such as p0, p1, d0 or n0."""
        self.append(NodeDraft(f"{letter}{self._counts[letter]}", address, source))
        self._counts[letter] += 1
        return self[-1]

    def find(self, process: StartedProcess) -> NodeDraft | None:
        return self._by_place.get(process.address or process.origin)

    def assign(self, process: StartedProcess, letter: str = "n") -> NodeDraft:
        """Return the node of a process, and add it if it is new."""
        node = self.find(process) or self._add(letter, process.address, process.source)
        self._by_place[process.address or process.origin] = node
        if not node.nic and re.match(NIC_PATTERN, nic := find_nic(process)):
            node.nic = nic
        return node

    def assign_or_guess(self, process: StartedProcess, key: str, notes: ImportNotes) -> NodeDraft:
        """Return the node of a router or service, or the first one if that is unknown. `key` names it in the file."""
        if process.address or self.find(process):
            return self.assign(process)
        if len(self) > 1:
            reason = f"the scripts do not contain its node, so it runs on {self[0].name}; to change it, set {key}"
            notes.unresolved.add(process.source, process.text, reason)
        return self[0]

    def get_or_add(self, address: str, source: ScriptLine, notes: ImportNotes) -> NodeDraft:
        """Return the node with this address. Add it, with a note, if no rank runs on it."""
        if is_loopback(address) and len(self) == 1:
            return self[0]
        if address not in self._by_place:
            node = self._by_place[address] = self._add("n", address, source)
            reason = "no script starts vllm serve on this node; it gets a datasystem worker, but no rank"
            notes.unresolved.add(source, f"{node.name}: {address}", reason)
        return self._by_place[address]

    def complete_address(self, hosts: Iterable[str]) -> None:
        """Give the only node without an address the only one of these hosts that no node has."""
        free = {host for host in hosts if is_address(host) and host not in self._by_place}
        unknown = [node for node in self if not node.address]
        if len(unknown) == len(free) == 1:
            unknown[0].address = free.pop()
            self._by_place[unknown[0].address] = unknown[0]


def assign_nodes(groups: Iterable[list[ServeCommand]], contents: ScriptContents) -> NodeDrafts:
    """Assign all servers to nodes."""
    nodes = NodeDrafts()
    for servers in groups:
        for server in servers:
            nodes.assign(server.process, _LETTERS.get(server.role, "n"))
    nodes.complete_address([worker.host for worker in contents.workers] + [member.host for member in contents.etcds])
    return nodes
