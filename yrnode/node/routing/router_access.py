"""The router and its backends, according to the revisions that run."""

from __future__ import annotations

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_backends
from yrnode.model.routing import Backend
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.programs.router.router_spec import create_client


class RouterAccess:
    """`client`: None without a router, or if it has no API for backends.

    `former_backends`: by URL, those of other revisions, which the router must not keep.
    """

    def __init__(self, library: RevisionLibrary, http: aiohttp.ClientSession) -> None:
        self._library = library
        self.http = http
        self.former_backends: dict[str, Backend] = {}
        self.backends: tuple[Backend, ...] = ()
        self._read(library.get_running_cluster())

    def follow_revisions(self) -> None:
        if (cluster := self._library.get_running_cluster()) is not self.cluster:
            self._read(cluster)

    def _read(self, cluster: Cluster) -> None:
        # The sample proxy starts with the backends of its own revision.
        others = [backend for loaded in self._library.loaded.values() for backend in list_backends(loaded.cluster)]
        known = {backend.url: backend for backend in (*others, *self.former_backends.values(), *self.backends)}
        self.cluster: Cluster = cluster
        self.client = create_client(cluster, self.http)
        self.backends = list_backends(cluster)
        urls = {backend.url for backend in self.backends}
        self.former_backends = {url: backend for url, backend in known.items() if url not in urls}
