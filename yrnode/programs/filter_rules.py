"""The nftables rules that keep other hosts from a node's inner ports, and the calls of `nft`, which block.

Most of these ports are random, so the rules recognize a listener by the group ID of its process. The kernel shows
that only for outgoing packets, so they drop its reply to another host's connection request. They need no conntrack.

A listener with a full queue replies with SYN cookies, which have no owner. So after a dropped reply, the requests of
strangers to that port are dropped too, and cannot fill the queue. That lasts only seconds, because another program
may get the port next.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.port_filter import get_node_groups, get_table_name, has_filter
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.command import CommandResult, run_command
from yrnode.programs.base.spec import environment
from yrnode.programs.base.spec.account import list_missing_capabilities
from yrnode.programs.base.spec.host import Host

Subnet = IPv4Network | IPv6Network

MEMORY_MINUTES = 10
"""How long a dropped connection is remembered."""
_ALL_IDS = ["0", "0", str(2**32 - 1)]
_COUNTER = re.compile(r"counter packets (\d+)")
_DROPPED = re.compile(r"([\da-f:.]+) \. (\d+) (?:timeout|expires)")


@dataclass(frozen=True)
class FilterRules:
    """The rules of one node. `hosts`: those that reach its inner ports."""

    cluster: str
    node: str
    hosts: frozenset[Subnet]
    open_ports: frozenset[int]

    @property
    def table(self) -> str:
        return f"inet {get_table_name(self.cluster, self.node)}"

    def allows(self, address: str) -> bool:
        parsed = ip_address(address)
        return any(parsed in subnet for subnet in self.hosts)


@dataclass(frozen=True)
class Nft:
    """The program `nft` of this host. A change returns its error in one line, or an empty string."""

    argv: tuple[str, ...]
    env: Mapping[str, str]

    @classmethod
    def find(cls, cluster: Cluster, caller_env: Mapping[str, str]) -> Nft:
        env = environment.add_system_dirs(environment.filter_environment(caller_env))
        return cls(environment.find_program(cluster.bin.nft, env), env)

    @property
    def is_installed(self) -> bool:
        return os.path.isabs(self.argv[0]) and os.access(self.argv[0], os.X_OK)

    def load_rules(self, rules: FilterRules, *, only_test: bool = False) -> str:
        """Replace the rules in one transaction."""
        if not self.is_installed:
            return f"{self.argv[0]} is not installed"
        if obstacle := describe_group_obstacle():
            return obstacle
        # A file could not be written on a full disk, and one argument could not hold all hosts.
        words = filter(None, format_rules(rules).split(" "))
        return _describe_error(self._run(*(["--check"] if only_test else []), *words))

    def count_dropped(self, rules: FilterRules) -> int | None:
        """Return how many replies the rules have dropped, or None if they are gone. Raises TimeoutError.

        Only one chain is listed, because printing all hosts takes long in a large cluster.
        """
        found = _COUNTER.search(self._list(f"chain {rules.table} output"))
        return int(found[1]) if found else None

    def list_dropped(self, rules: FilterRules) -> list[tuple[str, int]]:
        """Return the sources and ports of the recent dropped connections. Raises TimeoutError."""
        listed = "".join(self._list(f"set {rules.table} {name}") for name in ("dropped4", "dropped6"))
        return [(address, int(port)) for address, port in _DROPPED.findall(listed)]

    def _list(self, subject: str) -> str:
        # Old releases need -nn for the numbers of ports.
        result = self._run("-nn", f"list {subject}")
        if result.timed_out:
            raise TimeoutError(f"nft: {result.error}")
        return result.output

    def delete_rules(self, cluster: str, node: str) -> str:
        table = f"inet {get_table_name(cluster, node)}"
        return _describe_error(self._run(f"add table {table}; delete table {table}"))

    def _run(self, *words: str) -> CommandResult:
        return run_command([*self.argv, *words], self.env)


def _describe_error(result: CommandResult) -> str:
    """Return the cause of a failure. The last lines of nft only mark the place in its input."""
    found = re.search("(?m)Error: (.*)|^(netlink.*)", result.stderr)
    return result.error and f"nft: {found[1] or found[2] if found else result.error}"


def describe_group_obstacle() -> str:
    """Return why yrnode cannot supervise processes with another group ID, or an empty string."""
    if os.geteuid() != 0:
        return "yrnode does not run as root"
    if missing := list_missing_capabilities():
        return f"yrnode lacks {', '.join(missing)}"
    mapping = Path("/proc/self/gid_map")
    return "yrnode runs in a user namespace" if mapping.exists() and mapping.read_text().split() != _ALL_IDS else ""


def add_filter_group(host: Host, spec: ComponentSpec) -> ComponentSpec:
    """Return a component with inner ports as it runs behind the filter, if its revision has that.

    The group ID depends on the user, because the group may read the files that the component creates.
    """
    if not has_filter(host.cluster):
        return spec
    groups = get_node_groups(host.cluster.cluster, host.node)
    group = groups[(spec.account.uid if spec.account else 0) % len(groups)]
    return replace(spec, has_inner_ports=True, filter_group=None if describe_group_obstacle() else group)


def format_rules(rules: FilterRules) -> str:
    """Return the input of nft. Loading it again replaces the rules, and keeps the dropped connections."""
    groups = get_node_groups(rules.cluster, rules.node)
    is_reply = f'tcp flags & (syn | ack) == syn | ack oifname != "lo" meta skgid {groups[0]}-{groups[-1]}'
    is_reply += f" tcp sport != {_format_set(sorted(rules.open_ports))}" if rules.open_ports else ""
    is_request = 'tcp flags & (syn | ack) == syn iifname != "lo"'
    kept = f"timeout {MEMORY_MINUTES}m"
    # nft 0.9.8 crashes unless the sets are in the first declaration of the table.
    return f"""\
table {rules.table} {{
    set probed4 {{ type ipv4_addr . inet_service; flags dynamic, timeout; size 4096; }}
    set probed6 {{ type ipv6_addr . inet_service; flags dynamic, timeout; size 4096; }}
    set dropped4 {{ type ipv4_addr . inet_service; flags dynamic, timeout; size 256; }}
    set dropped6 {{ type ipv6_addr . inet_service; flags dynamic, timeout; size 256; }}
}}
flush table {rules.table}
table {rules.table} {{
    chain allow_destination {{
{_format_hosts(rules.hosts, "daddr")}    }}
    chain allow_source {{
{_format_hosts(rules.hosts, "saddr")}    }}
    chain reply {{
        update @probed4 {{ ip saddr . tcp sport timeout 3s }}
        update @probed6 {{ ip6 saddr . tcp sport timeout 3s }}
        update @dropped4 {{ ip daddr . tcp sport {kept} }}
        update @dropped6 {{ ip6 daddr . tcp sport {kept} }}
        drop
    }}
    chain request {{
        jump allow_source
        update @dropped4 {{ ip saddr . tcp dport {kept} }}
        update @dropped6 {{ ip6 saddr . tcp dport {kept} }}
        drop
    }}
    chain output {{
        type filter hook output priority 0;
        {is_reply} jump allow_destination
        {is_reply} counter jump reply
    }}
    chain input {{
        type filter hook input priority 0;
        {is_request} ip daddr . tcp dport @probed4 jump request
        {is_request} ip6 daddr . tcp dport @probed6 jump request
    }}
}}
"""


def _format_hosts(hosts: Collection[Subnet], field: str) -> str:
    """Return one rule for each family. nft rejects an empty set, and subnets that overlap."""
    ipv4 = [IPv4Network("127.0.0.1"), *(each for each in hosts if isinstance(each, IPv4Network))]
    ipv6 = [IPv6Network("::1"), *(each for each in hosts if isinstance(each, IPv6Network))]
    by_family = {"ip": _format_set(collapse_addresses(ipv4)), "ip6": _format_set(collapse_addresses(ipv6))}
    return "".join(f"        {family} {field} {elements} accept\n" for family, elements in by_family.items())


def _format_set(elements: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, elements))} }}"
