"""Build the sections `etcd`, `datasystem` and `router` of the cluster file, each of which exists once."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from yrnode.config.etcd import CERTS_DIR
from yrnode.config.yaml import KeyPath
from yrnode.script_importer.etcd_and_worker import EtcdCommand
from yrnode.script_importer.flags import HostPort, format_flag_value, parse_host_port
from yrnode.script_importer.groups import YamlTable
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ALL_SCRIPTS, ImportNotes
from yrnode.script_importer.next_steps import SEVERAL_MEMBERS
from yrnode.script_importer.nodes import NodeDrafts
from yrnode.script_importer.proxy import ProxyCommand
from yrnode.script_importer.rank_settings import WORKER_PORT
from yrnode.script_importer.script_reader import ScriptContents
from yrnode.script_importer.vllm import ServeCommand, is_address

CLIENT_PORT = 2379
PEER_PORT = 2380
ROUTER_PORT = 8000
ETCD_MEMBERS = 3


@dataclass
class ServiceSections:
    """Builds the three sections. That may add nodes, notes and comments."""

    contents: ScriptContents
    groups: Mapping[str, Sequence[ServeCommand]]
    nodes: NodeDrafts
    notes: ImportNotes
    comments: dict[KeyPath, str]

    def build_datasystem(self) -> YamlTable:
        """Build the settings of the datasystem workers, which are the same on all nodes."""
        workers = self.contents.workers
        if not workers:
            reason = "no script runs dscli start; all workers get yrnode's default values"
            self.notes.unresolved.add(ALL_SCRIPTS, "datasystem", reason)
            servers = (server for group in self.groups.values() for server in group)
            ports = (parse_host_port(server.env.get("DS_WORKER_ADDR", ""))[1] for server in servers)
            return _port_entry("port", next((port for port in ports if port is not None), None), WORKER_PORT)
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
        return {**_port_entry("port", port, WORKER_PORT), **first.keys, **({"args": args} if args else {})}

    def build_etcd(self) -> YamlTable:
        workers = self.contents.workers
        used = [host_port for worker in workers for host_port in worker.etcd]
        urls = dict.fromkeys(f"http://{host}:{port or CLIENT_PORT}" for host, port in used if is_address(host))
        members = self._select_etcd_members({host for host, _ in used if is_address(host)})
        if not members and urls:
            reason = "no script starts it, so yrnode does not manage it; if it should, import run_etcd.sh too"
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
            if len(self.nodes) > 1 or first is None:
                problem = "its address is not known" if first else "no script starts it"
                self.notes.unresolved.add(
                    source, "etcd", f"{problem}; its first member runs on {names[0]}, see etcd.nodes"
                )
        client_port = first.client_port if first else next((port for _, port in used if port is not None), None)
        section: YamlTable = {"nodes": names, **_port_entry("client_port", client_port, CLIENT_PORT)}
        if first is None:
            return section
        section |= _port_entry("peer_port", first.peer_port, PEER_PORT)
        if first.data_dir and partial_values.is_known(first.data_dir):
            section["data_dir"] = first.data_dir
            self.comments["etcd", "data_dir"] = "move its present content away before the first start of yrnode"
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

    def build_router(self) -> YamlTable:
        if not self.contents.proxies:
            return {}
        proxy, *others = self.contents.proxies
        for other in others:
            self.notes.not_read.add(other.source, "another proxy", "the cluster file has one router")
        script = partial_values.format_unknown(proxy.script) or "load_balance_proxy_server_example.py"
        if not script.startswith("/"):
            self.comments["router", "script"] = "relative to this file; or write an absolute path"
        if not proxy.script or not partial_values.is_known(proxy.script):
            reason = "the path of the proxy's script is not known; write it into the cluster file"
            self.notes.unresolved.add(proxy.source, "router.script", reason)
        self._compare_backends(proxy)
        args = {name: format_flag_value(value) for name, value in proxy.args.items()}
        if proxy.host and partial_values.is_known(proxy.host) and not is_address(proxy.host):
            args["host"] = proxy.host
        section = {
            "node": self._find_router_node(proxy),
            **_port_entry("port", proxy.port, ROUTER_PORT),
            "script": script,
            **{name: name for name in ("prefill", "decode") if name in self.groups},
            "args": args,
            "env": {name: partial_values.format_unknown(value) for name, value in proxy.env.items()},
        }
        return {key: value for key, value in section.items() if value}

    def _find_router_node(self, proxy: ProxyCommand) -> str:
        if is_address(proxy.host):
            return self.nodes.get_or_add(proxy.host, proxy.source, self.notes).name
        name = self.nodes[0].name
        if len(self.nodes) > 1:
            reason = f"not the address of a node, so the router runs on {name}; to change it, set router.node"
            self.notes.unresolved.add(proxy.source, f"--host {proxy.host}", reason)
        return name

    def _compare_backends(self, proxy: ProxyCommand) -> None:
        """Compare the proxy's lists with the servers that the scripts start, which yrnode uses instead."""
        for role, flag, listed in (
            ("producer", "--prefiller-hosts", proxy.prefill),
            ("consumer", "--decoder-hosts", proxy.decode),
        ):
            started: list[HostPort] = [
                (self.nodes.get_by_server(server).address, server.port)
                for group in self.groups.values()
                for server in group
                if server.role == role and not server.headless
            ]
            for position, (host, port) in enumerate(listed):
                if is_address(host) and (host, port) not in started:
                    reason = "left out, because no script starts a server there"
                    self.notes.unresolved.add(proxy.source, f"{flag}[{position}] {host}:{port}", reason)
            if len(listed) != len(started):
                reason = f"lists {len(listed)} servers, but the scripts start {len(started)}, which yrnode uses"
                self.notes.unresolved.add(proxy.source, flag, reason)


def _port_entry(key: str, port: int | None, default: int) -> YamlTable:
    return {key: port} if port not in (None, default) else {}
