"""Save the facts with which each group and component has served here, and compare its later starts with them."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.model.group import GroupState
from yrnode.model.lifecycle import PAST_STARTUP, ComponentState
from yrnode.model.rendered import name_process_digest
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.model.start_history import StartFacts, StartHistory, list_changes
from yrnode.model.text import shorten_names
from yrnode.node import background
from yrnode.node.runner.start_times import compute_command_digest
from yrnode.node.state import NodeState
from yrnode.process.paths import find_status, list_directory
from yrnode.process.process_table import read_boot_id
from yrnode.programs.vllm.preflight.ascend_versions import read_ascend_versions
from yrnode.programs.vllm.spec.compiled_files import choose_compile_variables, keep_compile_dir, list_package_dirs
from yrnode.store.saved_file import SavedFile

GOOD_STARTS_FILE = "good-starts.json"
KEPT_SETTINGS = 3
"""A rollout may return to an earlier revision."""
_METADATA = ".dist-info"


@dataclass(frozen=True)
class GoodStart:
    """The last start with these settings after which the group or component has served."""

    config_digest: str
    generation: int
    facts: StartFacts
    compile_dir: str
    instance: str = ""


@dataclass(frozen=True)
class PresentStart:
    """A generation of a group, or an instance of a component without a group."""

    name: str
    specs: list[ComponentSpec] = field(compare=False)
    config_digest: str
    state: GroupState | ComponentState
    serves: bool
    generation: int = 0
    instance: str = ""


GoodStartsByName = dict[str, tuple[GoodStart, ...]]


class GoodStarts:
    """Fills `start_histories`. It reads files only when a group or component changes its state."""

    def __init__(self, node_state: NodeState, state_dir: Path) -> None:
        self._node_state = node_state
        self._file = SavedFile(state_dir / GOOD_STARTS_FILE, GoodStartsByName, "the facts of a start")
        self._saved: GoodStartsByName = {}
        self._loading = background.start_once("good starts", self._load_starts())
        self._observed: dict[str, PresentStart] = {}
        self._updates: dict[str, asyncio.Task[None]] = {}

    async def _load_starts(self) -> None:
        # A damaged file counts as empty: its content is only shown.
        saved = await asyncio.to_thread(self._file.load)
        self._saved = saved or {}

    def observe_starts(self, snapshot: Snapshot) -> None:
        """Update the history of each start that has changed.

        Each reconcile calls this, because a group may serve for only a moment.
        """
        for start in (*_list_group_starts(snapshot), *_list_component_starts(snapshot)):
            name = start.name
            is_busy = name in self._updates and not self._updates[name].done()
            if not is_busy and self._observed.get(name) != start:
                self._observed[name] = start
                self._updates[name] = background.start_once(f"history of {name}", self._update_history(start))

    async def _update_history(self, start: PresentStart) -> None:
        compile_dir = await asyncio.to_thread(_keep_compiled_files, start.specs) if start.serves else ""
        facts = await asyncio.to_thread(read_start_facts, start.specs[0])
        await self._loading
        saved = self._saved.get(start.name, ())
        good = next((s for s in saved if s.config_digest == start.config_digest), None)
        # A new daemon keeps the facts of processes that it adopts: the host may have changed since their start.
        if start.instance:
            is_saved = any(other.instance == start.instance for other in saved)
        else:
            is_saved = good is not None and good.generation == start.generation
        if start.serves and not is_saved:
            good = GoodStart(start.config_digest, start.generation, facts, compile_dir, start.instance)
            self._save_start(start.name, good)
        state = self._node_state
        histories = {name: history for name, history in state.start_histories.items() if name != start.name}
        if good is not None:
            changes = state.redact(shorten_names(list_changes(good.facts, facts)))
            histories[start.name] = StartHistory(facts.boot_id != good.facts.boot_id, changes, good.compile_dir)
        state.start_histories = histories
        state.wake.set()

    def _save_start(self, name: str, start: GoodStart) -> None:
        others = (other for other in self._saved.get(name, ()) if other.config_digest != start.config_digest)
        self._saved[name] = (start, *others)[:KEPT_SETTINGS]
        present = {*self._node_state.groups, *self._node_state.components}
        self._file.save({unit: starts for unit, starts in self._saved.items() if unit in present})

    async def close(self) -> None:
        await background.cancel_tasks(self._loading, *self._updates.values())


def _list_group_starts(snapshot: Snapshot) -> Iterator[PresentStart]:
    for name, group in snapshot.groups.items():
        ranks = [member for member in snapshot.list_members(group) if member.spec.kind == "rank"]
        # After a reboot, etcd may still have the phases from before it.
        serves = group.ready_since is not None and all(rank.state in PAST_STARTUP for rank in ranks)
        if specs := [rank.spec for rank in ranks]:
            yield PresentStart(name, specs, group.config_digest, group.record.state, serves, group.record.generation)


def _list_component_starts(snapshot: Snapshot) -> Iterator[PresentStart]:
    for name, view in snapshot.components.items():
        target = view.spec.rollout_target
        revision = snapshot.revisions.rendered.get(snapshot.revisions.installed.get(target, ""))
        if view.spec.group is None and revision is not None:
            settings = revision.digests.get(name_process_digest(target)) or revision.digests.get(target, "")
            # The settings of a target lack the keys that no rollout changes, such as directories.
            digest = settings + compute_command_digest(view.spec)
            serves = view.state in PAST_STARTUP
            yield PresentStart(name, [view.spec], digest, view.state, serves, instance=view.instance)


def _keep_compiled_files(specs: list[ComponentSpec]) -> str:
    """Return where the first rank has those of vLLM."""
    if specs[0].kind != "rank":
        return ""
    for rank in specs:
        keep_compile_dir(rank)
    return {**specs[0].env, **choose_compile_variables(specs[0])}.get("VLLM_CACHE_ROOT", "")


def read_start_facts(spec: ComponentSpec) -> StartFacts:
    """Read what a start depends on besides its revision. It runs no program, and reads no weights."""
    versions = {**read_ascend_versions(Path("/"), spec.env), **_read_packages(spec), "Linux": os.uname().release}
    # Scripts of `env_from` may have changed them. Values can be secrets, and so are not kept.
    variables = {f"${name}": hashlib.sha256(os.fsencode(value)).hexdigest()[:4] for name, value in spec.env.items()}
    return StartFacts(read_boot_id(), versions, dict(_list_files(spec)) | variables)


def _read_packages(spec: ComponentSpec) -> dict[str, str]:
    """Return the versions of the installed packages.

    vLLM, PyTorch and the datasystem come first, because only the first changes are shown.
    """
    entries = [name for path in list_package_dirs(spec) for name in list_directory(path) if name.endswith(_METADATA)]
    versions: dict[str, str] = {}
    for entry in sorted(entries, key=lambda name: not name.startswith(("vllm", "torch", "openyuanrong"))):
        name, _, version = entry.removesuffix(_METADATA).partition("-")
        versions.setdefault(name, version)
    return versions


def _list_files(spec: ComponentSpec) -> Iterator[tuple[str, str]]:
    """Yield the program, and the files of the command line and of the model, each with its size and its time."""
    program = shutil.which(spec.argv[0], path=spec.env.get("PATH")) or ""
    values = (argument.partition("=")[2] if argument.startswith("-") else argument for argument in spec.argv)
    # These are written at every start.
    own = {*spec.files, *spec.stale_paths, spec.log_file}
    paths = [
        path for path in (program, *spec.program_choices, *values) if os.path.isabs(path) and Path(path) not in own
    ]
    for model in filter(os.path.isabs, spec.arguments[1:2] if spec.kind == "rank" else ()):
        paths += (os.path.join(model, name) for name in list_directory(model) if name.isprintable())
    for path in paths:
        status = find_status(path, follow_symlinks=True)
        if status is not None and stat.S_ISREG(status.st_mode):
            yield path, f"{status.st_size} {status.st_mtime_ns}"
