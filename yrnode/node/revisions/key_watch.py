"""Notice when a source of the API keys changes on this node, publish what it gives, and report its problems."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from yrnode.node.problems import report_problems
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rank_keys import read_source_keys
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.policy.revisions.api_keys import SourceKeys, collect_source_keys, find_own_problems
from yrnode.programs.key_sources import list_source_files, read_file_times
from yrnode.telemetry.events import EventLog
from yrnode.util.threads import Lane

PERIOD_S = 2.0
AGREEMENT_TIMEOUT_S = 3 * PERIOD_S
"""How long `apply` waits for the other nodes' keys, in addition to twice the time that its own scripts took."""
PAUSE_FACTOR = 100
"""After a changed file has left the keys as they were, the files are ignored for this multiple of the scripts' time.

A script may name a file that changes all the time, such as a log.
"""
_POLL_S = 0.2
T = TypeVar("T")


class KeyWatch:
    """Runs the scripts of the current revision again, but only for a reason, because CANN's take seconds.

    The reasons are a changed file, `apply`, and another node that has found other keys.
    """

    def __init__(self, library: RevisionLibrary, events: EventLog) -> None:
        self._library = library
        self._state = library.node_state
        self._events = events
        self._lane = Lane()
        self._turn = asyncio.Lock()
        self._watched: LoadedRevision | None = None
        self._file_times: Mapping[Path, int] = {}
        self._differences: set[tuple[str, str]] = set()
        self._paused_until = 0.0

    async def check_sources(self) -> None:
        current = self._library.current
        if self._watched is not current:
            self._watched, self._file_times = current, current.file_times
            self._publish(current, current.source_keys)
        times = await self._run_in_turn(read_file_times, self._file_times) if self._file_times else {}
        began = time.monotonic()
        has_changed_file = times != self._file_times and began >= self._paused_until
        if has_changed_file or not self._list_differences() <= self._differences:
            before = self._state.revisions.source_keys
            await self._read_sources()
            if has_changed_file and self._state.revisions.source_keys == before:
                self._paused_until = began + PAUSE_FACTOR * (time.monotonic() - began)
        problems = find_own_problems(self._state.revisions, self.collect_sources())
        report_problems(self._state, self._events, "API keys", problems)

    def collect_sources(self) -> SourceKeys:
        return collect_source_keys(self._state.revisions, self._state.cluster, self._state.node_name)

    async def compare_sources(self) -> LoadedRevision:
        """Return the current revision as its scripts are now, once the other nodes had time to read theirs."""
        began = time.monotonic()
        present = await self._read_sources()
        now = time.monotonic()
        deadline = now + AGREEMENT_TIMEOUT_S + 2 * (now - began)
        while self._list_differences() and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return present

    async def _read_sources(self) -> LoadedRevision:
        current, renderer = self._library.current, self._library.renderer
        present = await self._run_in_turn(renderer.load_revision, current.revision, current.cluster)
        # After the scripts, because one may write to a file that it names.
        self._file_times = await self._run_in_turn(lambda: read_file_times(list_source_files(current.cluster)))
        self._watched = current
        self._publish(current, await self._run_in_turn(read_source_keys, renderer, present))
        self._differences = self._list_differences()
        return current if present.error else present

    async def _run_in_turn(self, function: Callable[..., T], *args: object) -> T:
        """Call a function in the lane, which would give two waiting callers the same result."""
        async with self._turn:
            return await self._lane.run(function, *args)

    def _list_differences(self) -> set[tuple[str, str]]:
        """List each group whose keys differ between the nodes, with each of their digests."""
        digests = {name: set(by_node.values()) for name, by_node in self.collect_sources().items()}
        return {(name, digest) for name, each in digests.items() if len(each) > 1 for digest in each}

    def _publish(self, loaded: LoadedRevision, digests: Mapping[str, str]) -> None:
        state = self._state
        if loaded is self._library.current and digests != state.revisions.source_keys:
            state.revisions = replace(state.revisions, source_keys=digests)
            state.wake.set()
