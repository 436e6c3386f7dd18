"""`python -m bench.apply_agents URL FILE NODE…`: agents that load, save, render and accept revisions like a daemon.

The agents of this process share the work that has the same result on every node, which real nodes do in parallel.
They do not check their host.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.support.agent import CoordinationAgent
from yrnode.model.snapshot import Snapshot
from yrnode.node.revisions import library as revision_library
from yrnode.node.revisions import rendering, revision_sync, startup, validation
from yrnode.node.revisions.installation import follow_revisions
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.store import cluster, wire
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.revisions import RevisionStore


class RevisionAgent(CoordinationAgent):
    def __init__(self, name: str, url: str, file: Path) -> None:
        super().__init__(name, (name,), url, file.parent)
        local = startup.find_local_config(str(file), name)
        library = startup.create_library(local, startup.load_revisions(local), KnownSecrets())
        self.state, self._library = library.node_state, library
        self.state.etcd_available = True
        # The agents of a process wait for each other.
        self.store = Store(HttpTransport((url,), timeout_s=30.0))
        (self.rank,) = self.state.components

    async def start(self, *, probes: bool = False) -> None:
        await super().start(probes=probes)
        validator = validation.RevisionValidator(self._library, self.events, lambda context: None)
        store = RevisionStore(self.store, self.keys)
        self._sync = revision_sync.RevisionSync(
            self._library, store, self.events, validator, lambda: self.cluster_sync.connection
        )

    def observe_state(self, now: float) -> Snapshot:
        follow_revisions(self.state, now)
        snapshot = super().observe_state(now)
        self._sync.follow_cluster(snapshot)
        return snapshot


def share_results(owner: object, name: str, get_key: Callable[..., object]) -> None:
    """Call the function only once for each key. Its arguments are kept, so a key may contain their `id`."""
    function, lock, results = getattr(owner, name), threading.Lock(), {}

    def call(*args: Any) -> Any:
        with lock:
            if (key := get_key(*args)) not in results:
                results[key] = function(*args), args
            return results[key][0]

    setattr(owner, name, call)


async def run_agents(url: str, file: Path, names: list[str]) -> None:
    share_results(startup, "read_cluster_file", str)
    share_results(rendering.Renderer, "parse_text", lambda _, revision, name: revision.text)
    share_results(rendering, "render_layouts", lambda *loaded: tuple(each.revision.id for each in loaded))
    share_results(rendering, "merge_current_keys", lambda *clusters: tuple(map(id, clusters)))
    share_results(revision_library, "list_fixed_changes", lambda *clusters: tuple(map(id, clusters)))
    share_results(revision_sync, "find_storage_problem", lambda revision, *_: revision.id)
    share_results(cluster, "decode_as", lambda kind, value: (kind, value))
    share_results(wire, "_parse_event", lambda event: (event["kv"]["key"], event["kv"]["mod_revision"]))
    share_results(KnownSecrets, "add_secrets", lambda _, cluster, *rest: id(cluster))
    with patch.object(validation, "find_revision_problem", lambda *_: ""):
        agents = [RevisionAgent(name, url, file) for name in names]
        await asyncio.gather(*(agent.start() for agent in agents))
        # As in the daemon.
        gc.collect()
        gc.freeze()
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(run_agents(sys.argv[1], Path(sys.argv[2]), sys.argv[3:]))
