"""Save the facts with which each group has served on this node, and compare its later starts with them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

from yrnode.model.formats import Extensible
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.snapshot import GroupView, Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.model.start_history import StartFacts, StartHistory, list_changes
from yrnode.model.text import shorten_names
from yrnode.node import background
from yrnode.node.state import NodeState
from yrnode.programs.vllm.lifecycle.start_facts import read_start_facts
from yrnode.programs.vllm.spec.compiled_files import choose_compile_variables, keep_compile_dir
from yrnode.saved_file import SavedFile

GOOD_STARTS_FILE = "good-starts.json"
KEPT_PER_GROUP = 3
"""A group may return to an earlier revision."""


@dataclass(frozen=True)
class GoodStart(Extensible):
    """The last start with these settings after which the group has served."""

    config_digest: str
    generation: int
    facts: StartFacts
    compile_dir: str


GoodStartsByGroup = dict[str, tuple[GoodStart, ...]]


class GoodStarts:
    """Fills `start_histories`. It reads files only when a group stops, starts or becomes ready."""

    def __init__(self, node_state: NodeState, state_dir: Path) -> None:
        self._node_state = node_state
        self._file = SavedFile(state_dir / GOOD_STARTS_FILE, GoodStartsByGroup, "the facts of a start")
        self._saved: GoodStartsByGroup = {}
        self._loading = background.start_once("good starts", self._load_starts())
        self._observed: dict[str, object] = {}
        self._updates: dict[str, asyncio.Task[None]] = {}

    async def _load_starts(self) -> None:
        # A damaged file counts as empty: its content is only shown.
        saved = await asyncio.to_thread(self._file.load)
        self._saved = saved or {}

    def observe_groups(self, snapshot: Snapshot) -> None:
        """Called on each reconcile, because a group may serve for only a moment."""
        for name, group in snapshot.groups.items():
            ranks = [member for member in snapshot.list_members(group) if member.spec.kind == "rank"]
            # After a reboot, etcd may still have the phases from before it.
            serves = group.ready_since is not None and all(rank.state in PAST_STARTUP for rank in ranks)
            observed = group.config_digest, group.record.order, serves
            is_busy = name in self._updates and not self._updates[name].done()
            if ranks and not is_busy and self._observed.get(name) != observed:
                self._observed[name] = observed
                update = self._update_group(group, [rank.spec for rank in ranks], serves)
                self._updates[name] = background.start_once(f"history of {name}", update)

    async def _update_group(self, group: GroupView, ranks: list[ComponentSpec], serves: bool) -> None:
        compile_dir = await asyncio.to_thread(_keep_compiled_files, ranks) if serves else ""
        facts = await asyncio.to_thread(read_start_facts, ranks[0])
        await self._loading
        good = next((s for s in self._saved.get(group.name, ()) if s.config_digest == group.config_digest), None)
        # A new daemon keeps the facts of ranks that it adopts: the host may have changed since their start.
        if serves and (good is None or good.generation != group.record.generation):
            unknown = good.unknown_fields if good else ()
            good = GoodStart(group.config_digest, group.record.generation, facts, compile_dir, unknown_fields=unknown)
            self._save_start(group.name, good)
        state = self._node_state
        histories = {name: history for name, history in state.start_histories.items() if name != group.name}
        if good is not None:
            changes = state.redact(shorten_names(list_changes(good.facts, facts)))
            histories[group.name] = StartHistory(facts.boot_id != good.facts.boot_id, changes, good.compile_dir)
        state.start_histories = histories
        state.wake.set()

    def _save_start(self, group: str, start: GoodStart) -> None:
        others = (other for other in self._saved.get(group, ()) if other.config_digest != start.config_digest)
        self._saved[group] = (start, *others)[:KEPT_PER_GROUP]
        self._file.save({name: starts for name, starts in self._saved.items() if name in self._node_state.groups})

    async def close(self) -> None:
        await background.cancel_tasks(self._loading, *self._updates.values())


def _keep_compiled_files(ranks: list[ComponentSpec]) -> str:
    """Return where the first rank has those of vLLM."""
    for rank in ranks:
        keep_compile_dir(rank)
    return {**ranks[0].env, **choose_compile_variables(ranks[0])}.get("VLLM_CACHE_ROOT", "")
