"""Keep this node's port filter installed and up to date, and report what it drops.

Each node publishes its addresses, and saves those of the others. So an absent node counts too, also without etcd.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import psutil

from yrnode.config import port_filter
from yrnode.config.local_node import list_own_addresses
from yrnode.config.paths import PORT_FILTER_FILE
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import Name
from yrnode.model.spec import ComponentSpec
from yrnode.model.text import shorten_names
from yrnode.node.problems import report_problems
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.revision_sync import is_etcd_trusted
from yrnode.programs.base.filter_rules import MEMORY_MINUTES, FilterRules, Nft, Subnet
from yrnode.programs.base.preflight.port_filter import advise_on_error
from yrnode.programs.specs import list_external_hosts
from yrnode.store.saved_file import SavedFile
from yrnode.telemetry.events import EventLog
from yrnode.util import threads

PERIOD_S = 1.0
"""For new addresses of other nodes. A dropped connection request is repeated after about this time."""
VERIFY_PERIOD_S = 5.0
LOOKUP_PERIOD_S = 60.0
LOOKUP_TIMEOUT_S = 2.0
MAX_ADDRESSES = 128
"""Of one node."""


@dataclass(frozen=True)
class KnownAddresses:
    """The saved addresses, by node and by external host. The file exists once the filter has been installed."""

    nodes: Mapping[Name, tuple[Name, ...]] = field(default_factory=dict)
    external: Mapping[Name, tuple[Name, ...]] = field(default_factory=dict)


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
        self._inputs: object = None
        """What the rules were last built from."""
        self._installed: FilterRules | None = None
        self._failure: Cause | None = None
        self._dropped: list[tuple[str, int]] = []
        self._verified_at = self._looked_up_at = self._removed_at = -float("inf")
        self._looked_up_for: object = None
        self._unfiltered: dict[tuple[str, str], Cause | None] = {}
        """By component and instance: the problem of a listener that the filter does not recognize."""

    def is_needed(self) -> bool:
        return self._had_filter or bool(self._failure) or port_filter.has_filter(self._library.current.cluster)

    async def find_blocker(self, spec: ComponentSpec) -> Cause | None:
        """Install the filter before a start. Only a node that has never had it waits for that."""
        if not spec.has_inner_ports or not self.is_needed():
            return None
        await self.follow_cluster(max_age_s=PERIOD_S)
        if self._failure is None or self._had_filter:
            return None
        return Cause(Reason.PORT_FILTER, f"cannot start: {self._failure.message}", self._failure.detail, spec.name)

    async def follow_cluster(self, max_age_s: float = VERIFY_PERIOD_S) -> None:
        """Load the rules if they have changed, and verify them if that was last done `max_age_s` ago."""
        async with self._lock:
            is_due = time.monotonic() - self._verified_at >= max_age_s
            if not port_filter.has_filter(self._library.current.cluster):
                await self._remove_rules()
            elif is_due or self._inputs != self._collect_inputs():
                await self._install_rules()
                await self._find_unfiltered_listeners()
            else:
                return
            report_problems(self._state, self._events, "port filter", self._list_problems())

    def _collect_inputs(self) -> tuple[object, Collection[str], dict[str, tuple[str, ...]]]:
        """Return the revisions, the nodes in use, and the addresses that other nodes have published."""
        state = self._state
        current = self._library.current.cluster
        registered = state.cluster.nodes if is_etcd_trusted(current) else {}
        # A node that has left the file counts while its components may still run.
        in_use = {*current.nodes, *state.cluster_nodes, *state.router_layout.nodes, *registered}
        in_use.update(node for group in state.group_layouts.values() for node in group.nodes)
        published = {name: node.addresses for name, node in registered.items() if node.addresses}
        return (state.revisions.current, self._library.loaded), in_use, published

    async def _install_rules(self) -> None:
        self._inputs = _, in_use, published = self._collect_inputs()
        nodes = {name: found for name, found in {**self._known.nodes, **published}.items() if name in in_use}
        known = self._known = KnownAddresses(nodes, await self._look_up_external_hosts())
        self._publish(tuple((await asyncio.to_thread(list_own_addresses))[:MAX_ADDRESSES]))
        was_expected = self._had_filter and bool(self._list_ready_instances())
        await asyncio.to_thread(self._verify_and_load, in_use, was_expected=was_expected)
        self._verified_at = time.monotonic()
        if self._had_filter:
            self._file.save(known)

    def _verify_and_load(self, in_use: Collection[str], *, was_expected: bool) -> None:
        """Load the rules unless the kernel has them. `was_expected`: an earlier daemon has installed them."""
        rules = self._build_rules(in_use)
        nft = Nft.find(self._library.current.cluster, self._library.renderer.caller_env)
        try:
            dropped = nft.list_dropped(rules)
        except TimeoutError:
            # A busy host is no sign that the rules are gone.
            dropped = self._dropped
        self._dropped = [(address, port) for address, port in dropped or () if not rules.allows(address)]
        if dropped is not None and rules == self._installed:
            return
        if error := nft.load_rules(rules):
            self._failure = Cause(Reason.PORT_FILTER, f"the port filter is missing: {error}", advise_on_error(nft))
            self._installed = None
            return
        if dropped is None and (self._installed or (was_expected and not self._failure)):
            self._removed_at = time.monotonic()
        self._installed, self._failure, self._had_filter = rules, None, True

    def _build_rules(self, in_use: Collection[str]) -> FilterRules:
        node = self._state.node_name
        current = self._library.current.cluster
        clusters = [loaded.cluster for loaded in self._library.loaded.values()]
        hosts = {each.nodes[name].address for each in clusters for name in each.nodes if name in in_use}
        hosts.update(current.network.allow, *self._known.nodes.values(), *self._known.external.values())
        ports = frozenset(port for each in clusters for port in port_filter.list_open_ports(each, node))
        return FilterRules(current.cluster, node, frozenset(_parse_subnets(hosts)), ports)

    async def _look_up_external_hosts(self) -> Mapping[str, tuple[str, ...]]:
        """Return their addresses. A name that cannot be resolved now keeps its last ones."""
        known = self._known.external
        subject = self._state.revisions.current, dict(self._state.revisions.installed)
        if subject == self._looked_up_for and time.monotonic() - self._looked_up_at < LOOKUP_PERIOD_S:
            return known
        self._looked_up_for, self._looked_up_at = subject, time.monotonic()
        cluster = self._library.current.cluster
        specs = [spec for rendered in self._state.revisions.rendered.values() for spec in rendered.specs]

        def look_up() -> dict[str, tuple[str, ...]]:
            return {host: _resolve_host(host) or known.get(host, ()) for host in list_external_hosts(cluster, specs)}

        # Neither a name server nor the mount of a pool's file may delay a start for long.
        lookup = threads.POOL.submit(look_up)
        return lookup.result() if await threads.wait_until_done(lookup, LOOKUP_TIMEOUT_S) else known

    async def _remove_rules(self) -> None:
        cluster = self._library.current.cluster

        def remove() -> None:
            nft = Nft.find(cluster, self._library.renderer.caller_env)
            if not nft.delete_rules(cluster.cluster, self._state.node_name):
                self._path.unlink(missing_ok=True)

        if self._had_filter:
            await asyncio.to_thread(remove)
            self._file = SavedFile(self._path, KnownAddresses, "the addresses of the port filter")
        self._had_filter = False
        self._installed = self._failure = self._inputs = None
        self._dropped, self._unfiltered, self._removed_at = [], {}, -float("inf")

    def _list_ready_instances(self) -> dict[tuple[str, str], ComponentView]:
        """List by name and ID those behind the filter."""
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
            advice = "find what runs `nft flush ruleset`, such as nftables.service; a stranger may still be connected"
            found["removed"] = Cause(
                Reason.PORT_FILTER, "the port filter was removed, and is installed again", advice
            )
        if self._dropped:
            found["dropped"] = describe_dropped(self._dropped)
        return found


def describe_dropped(connections: Sequence[tuple[str, int]]) -> Cause:
    """Describe dropped connections, which are given by their source and port."""
    by_source = group_pairs((address, str(port)) for address, port in sorted(connections))
    # The API hides an address after the word "client" from other hosts.
    sources = [f"client {address}" for address in by_source]
    ports = list(dict.fromkeys(port for own in by_source.values() for port in own))
    message = f"the port filter has dropped connections from {shorten_names(sources)}"
    return Cause(Reason.DROPPED_CONNECTIONS, message, f"to the inner ports {shorten_names(ports)}")


def _parse_subnets(hosts: Iterable[str]) -> Iterable[Subnet]:
    """Skip what is no address, so that nothing else from etcd reaches the rules."""
    for host in hosts:
        with contextlib.suppress(ValueError):
            yield ipaddress.ip_network(host.partition("%")[0])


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
                    detail = f"pid {process.pid} has changed its group ID; replace sudo or su in a wrapper by `user`"
                    return Cause(Reason.PORT_FILTER, "has inner ports that the filter misses", detail, view.name)
    return None
