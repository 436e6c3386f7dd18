"""Keep this node's port filter installed and up to date, and report what it drops.

Each node publishes its addresses, and saves those of the others. So an absent node counts too, also without etcd.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import math
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

import psutil

from yrnode.config import port_filter
from yrnode.config.cluster import Cluster
from yrnode.config.local_node import list_own_addresses
from yrnode.config.paths import PORT_FILTER_FILE
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import Name
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.model.text import shorten_names
from yrnode.node.problems import report_problems
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.node.revisions.revision_sync import is_etcd_trusted
from yrnode.programs.filter_checks import advise_on_error
from yrnode.programs.filter_rules import MEMORY_MINUTES, FilterRules, Nft, Subnet
from yrnode.programs.specs import list_external_hosts
from yrnode.store.saved_file import SavedFile
from yrnode.telemetry.events import EventLog
from yrnode.util import threads

PERIOD_S = 1.0
"""How often new addresses are looked for. A client repeats a dropped connection request after about this time."""
VERIFY_PERIOD_S = 5.0
LOOKUP_PERIOD_S = 60.0
LOOKUP_TIMEOUT_S = 2.0
MAX_ADDRESSES = 128
"""How many addresses one node publishes."""

Addresses = Mapping[Name, tuple[Name, ...]]


@dataclass(frozen=True)
class KnownAddresses:
    """The saved addresses, by node and by external host. The file exists once the filter has been installed."""

    nodes: Addresses = field(default_factory=dict)
    external: Addresses = field(default_factory=dict)


@dataclass(frozen=True)
class _Sources:
    """What the rules are built from. `nodes`: those in use, also if they have left the file."""

    current: str
    revisions: Mapping[str, LoadedRevision]
    nodes: Collection[str]
    known: KnownAddresses

    def build_rules(self, node: str) -> FilterRules:
        current = self.revisions[self.current].cluster
        clusters = [loaded.cluster for loaded in self.revisions.values()]
        hosts = {each.nodes[name].address for each in clusters for name in each.nodes if name in self.nodes}
        hosts.update(current.network.allow, *self.known.nodes.values(), *self.known.external.values())
        ports = frozenset(port for each in clusters for port in port_filter.list_open_ports(each, node))
        return FilterRules(current.cluster, node, frozenset(_parse_subnets(hosts)), ports)


class PortFilter:
    """Follows the current revision and the nodes' addresses. `publish` gets those of this node."""

    def __init__(
        self, library: RevisionLibrary, events: EventLog, publish: Callable[[tuple[str, ...]], None]
    ) -> None:
        self._library = library
        self._state = library.node_state
        self._events = events
        self._publish = publish
        self._path = library.renderer.state_dir / PORT_FILTER_FILE
        self._file = SavedFile(self._path, KnownAddresses, "the addresses of the port filter")
        self._known = self._file.load() or KnownAddresses()
        self._had_filter = self._path.exists()
        self._lock = asyncio.Lock()
        self._lookup: Future[Addresses] | None = None
        self._looked_up_for: object = None
        self._forget_rules()

    def _forget_rules(self) -> None:
        self._sources: _Sources | None = None
        self._rules: FilterRules | None = None
        self._installed: FilterRules | None = None
        self._saved: KnownAddresses | None = None
        self._failure: Cause | None = None
        self._dropped: list[tuple[str, int]] = []
        self._drop_count = 0
        self._verified_at = self._removed_at = -math.inf
        self._unfiltered: dict[tuple[str, str], Cause | None] = {}
        """By component and instance: the problem of a listener that the filter does not recognize."""

    def is_needed(self) -> bool:
        return self._had_filter or bool(self._failure) or port_filter.has_filter(self._library.current.cluster)

    async def find_blocker(self, spec: ComponentSpec) -> Cause | None:
        """Install the filter before a start. Only a node that has never had it waits for that."""
        if not spec.has_inner_ports or not self.is_needed():
            return None
        # The start may be cancelled, and a thread must not outlast the lock.
        await asyncio.shield(self.follow_cluster(max_age_s=PERIOD_S))
        if self._failure is None or self._had_filter:
            return None
        return Cause(
            Reason.PORT_FILTER,
            Message("cannot start: {}", "无法启动：{}", self._failure.message),
            self._failure.detail,
            spec.name,
        )

    async def follow_cluster(self, max_age_s: float = VERIFY_PERIOD_S) -> None:
        """Load the rules if they have changed, and verify them if that was last done `max_age_s` ago."""
        async with self._lock:
            if port_filter.has_filter(self._library.current.cluster):
                await self._keep_rules(max_age_s)
            else:
                await self._remove_rules()
            report_problems(self._state, self._events, "port filter", self._list_problems())

    async def _keep_rules(self, max_age_s: float) -> None:
        await self._look_up_external_hosts()
        if (sources := self._collect_sources()) != self._sources:
            self._rules = await asyncio.to_thread(sources.build_rules, self._state.node_name)
            self._sources, self._known = sources, sources.known
        elif time.monotonic() - self._verified_at < max_age_s:
            return
        self._publish(tuple((await asyncio.to_thread(list_own_addresses))[:MAX_ADDRESSES]))
        if self._rules is not None:
            # An earlier daemon has installed the rules for the components that this one has adopted.
            were_there = self._had_filter and not self._failure and bool(self._list_ready_instances())
            await asyncio.to_thread(self._verify_and_load, self._rules, were_there=were_there)
        self._verified_at = time.monotonic()
        await self._find_unfiltered_listeners()

    def _collect_sources(self) -> _Sources:
        state = self._state
        current = self._library.current.cluster
        registered = state.cluster.nodes if is_etcd_trusted(current) else {}
        nodes = {*current.nodes, *state.cluster_nodes, *state.router_layout.nodes, *registered}
        nodes.update(node for group in state.group_layouts.values() for node in group.nodes)
        addresses = {name: saved for name, saved in self._known.nodes.items() if name in nodes}
        addresses |= {name: node.addresses for name, node in registered.items() if node.addresses}
        return _Sources(state.revisions.current, self._library.loaded, nodes, replace(self._known, nodes=addresses))

    def _verify_and_load(self, rules: FilterRules, *, were_there: bool) -> None:
        """Load the rules unless the kernel has them, and save their addresses. Blocks."""
        nft = Nft.find(self._library.current.cluster, self._library.renderer.caller_env)
        is_present = True
        # A timeout on a busy host does not mean that the rules are gone.
        with contextlib.suppress(TimeoutError):
            is_present = self._read_dropped(nft, rules)
        if not is_present or rules != self._installed:
            if error := nft.load_rules(rules):
                fault = (
                    Message("cannot be updated", "无法更新")
                    if is_present and self._had_filter
                    else Message("is missing", "缺失")
                )
                self._failure = Cause(
                    Reason.PORT_FILTER,
                    Message("the port filter {}: {}", "端口过滤规则{}：{}", fault, error),
                    advise_on_error(nft),
                )
                self._installed = None
                return
            if not is_present and (self._installed or were_there):
                self._removed_at = time.monotonic()
            self._drop_count = 0
        self._installed, self._failure, self._had_filter = rules, None, True
        if self._saved != self._known:
            with contextlib.suppress(OSError):
                self._file.write(self._known)
                self._saved = self._known

    def _read_dropped(self, nft: Nft, rules: FilterRules) -> bool:
        """Record the dropped connections, and return whether the kernel has the rules. Raises TimeoutError."""
        count = nft.count_dropped(rules)
        if self._dropped or count not in (None, self._drop_count):
            dropped = nft.list_dropped(rules)
            # A new node's first connections may have arrived before its addresses.
            strangers = {address for address in dict(dropped) if not rules.allows(address)}
            self._dropped = [(address, port) for address, port in dropped if address in strangers]
        self._drop_count = count or 0
        return count is not None

    async def _look_up_external_hosts(self) -> None:
        """Resolve them for each new revision, and once in each period. A name without a result keeps its last one."""
        revisions = self._state.revisions
        period = time.monotonic() // LOOKUP_PERIOD_S
        subject = revisions.current, set(revisions.rendered), revisions.replacements, period
        if self._lookup is None and subject != self._looked_up_for:
            self._looked_up_for = subject
            specs = [spec for rendered in revisions.rendered.values() for spec in rendered.specs]
            cluster = self._library.current.cluster
            self._lookup = threads.POOL.submit(_resolve_external_hosts, cluster, specs, self._known.external)
            # Neither a name server nor the mount of a pool's file may delay a start for long.
            await threads.wait_until_done(self._lookup, LOOKUP_TIMEOUT_S)
        if self._lookup is not None and self._lookup.done():
            lookup, self._lookup = self._lookup, None
            self._known = replace(self._known, external=lookup.result())

    async def _remove_rules(self) -> None:
        """Delete the table. A failure matters only while a process has the filter's group ID."""
        if self._had_filter:
            self._failure = await asyncio.to_thread(self._delete_table)
            if self._failure and any(view.pid and view.spec.filter_group for view in self._state.components.values()):
                return
        self._had_filter = False
        self._forget_rules()

    def _delete_table(self) -> Cause | None:
        cluster = self._library.current.cluster
        nft = Nft.find(cluster, self._library.renderer.caller_env)
        if error := nft.delete_rules(cluster.cluster, self._state.node_name):
            advice = Message(
                "roll out the revision, which takes the components out of the filter",
                "请上线该修订版本，使组件脱离端口过滤",
            )
            return Cause(
                Reason.PORT_FILTER,
                Message("the port filter cannot be removed: {}", "无法删除端口过滤规则：{}", error),
                advice,
            )
        self._path.unlink(missing_ok=True)
        return None

    def _list_ready_instances(self) -> dict[tuple[str, str], ComponentView]:
        """List the ready instances behind the filter, by component and ID."""
        views = (view for view in self._state.components.values() if view.state is ComponentState.READY)
        return {(view.name, view.instance): view for view in views if view.spec.filter_group}

    async def _find_unfiltered_listeners(self) -> None:
        """Examine each instance once, when it is ready."""
        ready = self._list_ready_instances()
        self._unfiltered = {key: cause for key, cause in self._unfiltered.items() if key in ready}
        for key in ready.keys() - self._unfiltered.keys():
            self._unfiltered[key] = await asyncio.to_thread(_find_unfiltered_listener, ready[key])

    def _list_problems(self) -> dict[str, Cause]:
        found = {name: cause for (name, _), cause in self._unfiltered.items() if cause}
        if self._failure:
            found["missing"] = self._failure
        elif time.monotonic() - self._removed_at < MEMORY_MINUTES * 60:
            advice = Message(
                "find what runs nft flush ruleset, such as nftables.service; connections made meanwhile stay open",
                "请查找执行 nft flush ruleset 的程序，例如 nftables.service；其间建立的连接不会断开",
            )
            found["removed"] = Cause(
                Reason.PORT_FILTER,
                Message(
                    "the port filter was removed by another program, and yrnode has restored it",
                    "端口过滤规则曾被其他程序删除，yrnode 已将其恢复",
                ),
                advice,
            )
        if self._dropped:
            found["dropped"] = describe_dropped(self._dropped)
        return found


def describe_dropped(connections: Sequence[tuple[str, int]]) -> Cause:
    """Describe dropped connections, which are given by their source and port."""
    by_source = group_pairs((address, str(port)) for address, port in sorted(connections))
    # With this prefix, the API redacts the address for readers on other hosts.
    sources = [Message("client {}", "客户端 {}", address) for address in by_source]
    ports = list(dict.fromkeys(port for own in by_source.values() for port in own))
    message = Message(
        "the port filter has dropped connections from {}",
        "端口过滤规则丢弃了以下来源的连接：{}",
        shorten_names(sources),
    )
    return Cause(
        Reason.DROPPED_CONNECTIONS,
        message,
        Message("to the inner ports {}", "目标为内部端口 {}", shorten_names(ports)),
    )


def _parse_subnets(hosts: Iterable[str]) -> Iterable[Subnet]:
    """Skip invalid addresses, so that nothing else from etcd reaches the rules."""
    for host in hosts:
        with contextlib.suppress(ValueError):
            yield ipaddress.ip_network(host.partition("%")[0])


def _resolve_external_hosts(cluster: Cluster, specs: Iterable[ComponentSpec], known: Addresses) -> Addresses:
    return {host: _resolve_host(host) or known.get(host, ()) for host in list_external_hosts(cluster, specs)}


def _resolve_host(host: str) -> tuple[str, ...]:
    try:
        return tuple(sorted({str(found[4][0]) for found in socket.getaddrinfo(host, None)}))
    except (OSError, UnicodeError):
        return ()


def _find_unfiltered_listener(view: ComponentView) -> Cause | None:
    """Return the problem of a process that listens on the network without the filter's group ID. Blocks."""
    processes = []
    with contextlib.suppress(psutil.Error):
        processes = [main := psutil.Process(view.pid), *main.children(recursive=True)] if view.pid else []
    for process in processes:
        with contextlib.suppress(psutil.Error):
            if process.gids().effective == view.spec.filter_group:
                continue
            for each in process.net_connections("tcp"):
                if each.status == psutil.CONN_LISTEN and not ipaddress.ip_address(each.laddr[0]).is_loopback:
                    detail = Message(
                        "pid {} has another group ID; remove sudo or su from its wrapper",
                        "pid {} 的组 ID 不同；请从其包装脚本中去掉 sudo 或 su",
                        process.pid,
                    )
                    return Cause(
                        Reason.PORT_FILTER,
                        Message("has inner ports that the filter misses", "有内部端口未被过滤规则覆盖"),
                        detail,
                        view.name,
                    )
    return None
