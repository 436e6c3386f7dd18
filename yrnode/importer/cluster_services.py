"""Build the sections `etcd` and `datasystem` of the cluster file, each of which exists once."""

from dataclasses import dataclass

from yrnode.config.etcd import CERTS_DIR
from yrnode.config.yaml import KeyPath
from yrnode.importer.etcd_and_worker import EtcdCommand
from yrnode.importer.flags import parse_host_port
from yrnode.importer.groups import YamlTable
from yrnode.importer.model import coordinator, partial_values
from yrnode.importer.model.import_notes import ALL_SCRIPTS, ImportNotes
from yrnode.importer.model.started_process import is_address
from yrnode.importer.next_steps import SEVERAL_MEMBERS
from yrnode.importer.nodes import NodeDrafts
from yrnode.importer.rank_settings import WORKER_PORT
from yrnode.importer.script_reader import ScriptContents
from yrnode.importer.vllm import ServeCommand

CLIENT_PORT = 2379
PEER_PORT = 2380
ETCD_MEMBERS = 3


@dataclass
class ServiceSections:
    """A builder of the sections `etcd` and `datasystem`. It may add nodes, notes and comments."""

    contents: ScriptContents
    nodes: NodeDrafts
    notes: ImportNotes
    comments: dict[KeyPath, str]

    def build_datasystem(self) -> YamlTable | bool:
        """Build the settings of the datasystem workers, which are the same on all nodes."""
        workers = self.contents.workers
        if not workers:
            if not any(map(_uses_datasystem, self.contents.servers)):
                return False
            self.comments["datasystem",] = "no script runs dscli start, so the workers get yrnode's default values"
            ports = (parse_host_port(server.env.get("DS_WORKER_ADDR", ""))[1] for server in self.contents.servers)
            return _port_entry("port", next((port for port in ports if port is not None), None), WORKER_PORT) or True
        first = workers[0]
        port = next((worker.port for worker in workers if worker.port is not None), None)
        expected = {**first.keys, "args": first.args, "port": port}
        for worker in workers:
            for key, value in {**worker.keys, "args": worker.args, "port": worker.port or port}.items():
                if expected.get(key) != value:
                    reason = f"differs from {first.source}, whose value is used on all nodes"
                    self.notes.not_read.add(worker.source, f"{key}: {value}", reason)
            if is_address(worker.host):
                self.nodes.get_or_add(worker.host, worker.source, self.notes)
        if port is None:
            reason = f"its port is not known, so {WORKER_PORT} is used; to change it, set datasystem.port"
            self.notes.unresolved.add(first.source, f"--worker_address {first.host}", reason)
        args = dict(first.args)
        if first.keys.get("huge_pages") and args.get("arena_per_tenant") == "1":
            # yrnode sets it itself with huge pages.
            del args["arena_per_tenant"]
        keys = {**_port_entry("port", port, WORKER_PORT), **self._build_coordinator_keys(), **first.keys}
        return {**keys, **({"args": args} if args else {})}

    def _build_coordinator_keys(self) -> YamlTable:
        """Build the keys from the first coordinator. Without one, its port comes from the workers."""
        coordinators = self.contents.coordinators
        ports = [*(each.port for each in coordinators), *(each.coordinator_port for each in self.contents.workers)]
        port = next((port for port in ports if port is not None), None)
        timeouts = coordinators[0].timeouts if coordinators else {}
        return {**_port_entry("coordinator_port", port, coordinator.PORT), **timeouts}

    def build_etcd(self) -> YamlTable:
        workers = self.contents.workers
        used = [host_port for worker in workers for host_port in worker.etcd]
        urls = dict.fromkeys(f"http://{host}:{port or CLIENT_PORT}" for host, port in used if is_address(host))
        members = self._select_etcd_members({host for host, _ in used if is_address(host)})
        if not members and urls:
            reason = (
                "no script starts this etcd, so it stays external; to let yrnode manage it, also import run_etcd.sh"
            )
            self.notes.unresolved.add(workers[0].source, f"etcd at {', '.join(urls)}", reason)
            return {"external": list(urls)}
        first = members[0] if members else None
        source = first.source if first else ALL_SCRIPTS
        hosts = {host for member in members for host in (*member.members.values(), member.host)}
        order = {node.address: position for position, node in enumerate(self.nodes)}
        names = [
            self.nodes.get_or_add(address, source, self.notes).name
            for address in sorted(filter(is_address, hosts), key=lambda host: (order.get(host, len(order)), host))
        ]
        if not names:
            names = [self.nodes[0].name]
            if len(self.nodes) > 1 and first is not None:
                reason = f"its address is not known; its first member runs on {names[0]}, see etcd.nodes"
                self.notes.unresolved.add(source, "etcd", reason)
        client_port = first.client_port if first else next((port for _, port in used if port is not None), None)
        section: YamlTable = {"nodes": names, **_port_entry("client_port", client_port, CLIENT_PORT)}
        if first is None:
            return section
        section |= _port_entry("peer_port", first.peer_port, PEER_PORT)
        if first.data_dir and partial_values.is_known(first.data_dir):
            section["data_dir"] = first.data_dir
            advice = "remove this line, or set a new directory"
            self.comments["etcd", "data_dir"] = f"has the data of the old etcd; {advice}"
        return {**section, **({"args": first.args} if first.args else {})}

    def protect_etcd(self, section: YamlTable) -> YamlTable:
        """Add certificates for several nodes, and members for three or more. Called when all nodes are known."""
        if "external" in section or len(self.nodes) == 1:
            return section
        members = section["nodes"]
        if len(members) < ETCD_MEMBERS <= len(self.nodes):
            members = list(dict.fromkeys([*members, *(node.name for node in self.nodes)]))[:ETCD_MEMBERS]
            self.comments["etcd", "nodes"] = f"one of them may fail; {SEVERAL_MEMBERS}"
        self.comments["etcd", "tls"] = "create the certificates with: yrnode certs --shared"
        return {**section, "nodes": members, "tls": str(CERTS_DIR)}

    def _select_etcd_members(self, used_hosts: set[str]) -> list[EtcdCommand]:
        """Return the members of the etcd that the workers use. Others get a note."""
        selected: list[EtcdCommand] = []
        for member in self.contents.etcds:
            is_single = len(member.members) < 2 and is_address(member.host)
            if is_single and used_hosts and member.host not in used_hosts:
                reason = "no worker uses it; yrnode runs one etcd for the whole cluster"
            elif is_single and selected and member.host != selected[0].host:
                reason = f"separate from the etcd on {selected[0].host}; yrnode runs one for the whole cluster"
            else:
                selected.append(member)
                continue
            self.notes.not_read.add(member.source, f"etcd on {member.host}", reason)
        return selected


def _uses_datasystem(server: ServeCommand) -> bool:
    """Whether the server has a variable of the datasystem, or a backend or connector named yuanrong."""
    has_variables = bool(server.env.keys() & {"DS_WORKER_ADDR", "YR_CONFIG_PATH"})
    return has_variables or any("yuanrong" in str(v).lower() for k, v in server.args.items() if k.startswith("kv-"))


def _port_entry(key: str, port: int | None, default: int) -> YamlTable:
    return {key: port} if port not in (None, default) else {}
