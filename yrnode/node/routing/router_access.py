"""The routers and their backends, according to the revisions that run."""

from __future__ import annotations

from collections.abc import Collection

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_inner_router_url, list_backends, list_router_urls
from yrnode.model.facts import Connection
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import RUNNING
from yrnode.model.routing import Backend
from yrnode.model.snapshot import NodeView
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.programs.router.router_api import RouterClient
from yrnode.programs.router.router_spec import create_client


class RouterAccess:
    """Holds the routers' API clients and their backends.

    `clients`: by node; empty if the routers have no API for backends. `former_backends`: by URL, those of other
    revisions, which the router must not keep. `secret`: the credential of this node.
    """

    def __init__(self, library: RevisionLibrary, http: aiohttp.ClientSession, secret: str = "") -> None:
        self._secret = secret
        self._library = library
        self.http = http
        self.former_backends: dict[str, Backend] = {}
        self.backends: tuple[Backend, ...] = ()
        self._read(library.get_running_cluster())

    @property
    def manages_backends(self) -> bool:
        return self.cluster.router is not None and self.cluster.router.has_managed_backends

    def follow_revisions(self) -> None:
        if (cluster := self._library.get_running_cluster()) is not self.cluster:
            self._read(cluster)

    def _read(self, cluster: Cluster) -> None:
        # The sample proxy starts with the backends of its own revision.
        others = [backend for loaded in self._library.loaded.values() for backend in list_backends(loaded.cluster)]
        known = {backend.url: backend for backend in (*others, *self.former_backends.values(), *self.backends)}
        self.cluster: Cluster = cluster
        layout = self._library.node_state.router_layout
        revision = self._library.node_state.revisions.router_revision
        env = self._library.loaded.get(revision, self._library.current).engine_env
        own = self._library.node_state.node_name
        clients = {
            node: create_client(
                cluster,
                layout,
                self.http,
                get_inner_router_url(cluster, own) if node == own else url,
                env,
                self._secret,
            )
            for node, url in list_router_urls(cluster).items()
        }
        self.clients = {node: client for node, client in clients.items() if client is not None}
        self.backends = list_backends(cluster)
        urls = {backend.url for backend in self.backends}
        self.former_backends = {url: backend for url, backend in known.items() if url not in urls}


def list_live_clients(access: RouterAccess, state: NodeView) -> list[RouterClient]:
    """Return the clients of the routers that may send requests.

    A request to a lost machine takes its whole timeout.
    """
    own = state.components.get(ROUTER)
    down = {node for node, connection in state.router_connections.items() if connection is Connection.NO_ANSWER}
    if own is not None and own.state not in RUNNING:
        down.add(state.node_name)
    return [client for node, client in _select_clients(access, state).items() if node not in down]


def list_lagging_routers(access: RouterAccess, state: NodeView, groups: Collection[str]) -> list[str]:
    """List the nodes whose router still has one of the groups, and is changed only by its own daemon."""
    if not state.cluster_synced or not access.manages_backends:
        return []
    clients = _select_clients(access, state)
    routed = {node: found.health.routed_groups or () for node, found in state.cluster.nodes.items()}
    return [node for node, names in routed.items() if node not in clients and any(name in groups for name in names)]


def _select_clients(access: RouterAccess, state: NodeView) -> dict[str, RouterClient]:
    """Return the clients that fit their routers.

    During a rollout, some nodes may run `kind: relay`, which has no API, or differ from this one in TLS.
    """
    return {node: client for node, client in access.clients.items() if not _runs_other_api(node, state)}


def _runs_other_api(node: str, state: NodeView) -> bool:
    found = state.cluster.nodes.get(node)
    reported = found.health.revisions.components.get(ROUTER) if found else None
    layout = state.revisions.get_router_layout(reported.rollout.revision) if reported else None
    return layout is not None and (layout.is_relay or layout.has_tls != state.router_layout.has_tls)
