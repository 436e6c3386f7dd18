"""Check whether this node can run the current revision, and whether its own file has been edited."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.load import read_text
from yrnode.config.replacements import exchange_roles, list_distinct_nodes
from yrnode.model.blockers import name_flag_check
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import UsageError
from yrnode.model.event import CONFIG, EventType
from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.lifecycle import Tier
from yrnode.model.limits import END
from yrnode.model.message import Message
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import RevisionCheck, get_number, list_hashes, name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.node import background
from yrnode.node.revisions import key_watch
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.revisions.served_files import find_served_cluster, has_served
from yrnode.policy.components.cached_blocks import list_block_rollbacks
from yrnode.policy.revisions.changed_weights import list_examined_groups
from yrnode.policy.revisions.current import choose_current
from yrnode.process import paths as process_paths
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import find_revision_problem
from yrnode.programs.registry import PROGRAMS
from yrnode.programs.specs import build_specs
from yrnode.telemetry.events import EventLog
from yrnode.util.threads import Lane
from yrnode.util.timing import run_with_timeout

FILE_PERIOD_S = 5.0
MOUNTS_PERIOD_S = 0.5
"""Short, because a script may run `apply` right after it has replaced a file."""
RETRY_DELAY_S = 5.0
FILE_TIMEOUT_S = 1.0

log = logging.getLogger("yrnode.node")
MOUNT_TABLE = "/proc/self/mountinfo"


def list_proven_services(revisions: RevisionView, revision: str) -> list[str]:
    """Return the services that have run here with the settings of `revision`.

    If one cannot start now, the host is at fault.
    """
    return [
        name
        for name, rollout in revisions.rollouts.items()
        if revisions.has_tier(name, Tier.SERVICE)
        and rollout.good in revisions.rendered
        and not revisions.is_different(name, rollout.good, revision)
    ]


class RevisionValidator:
    """Checks each new revision on this node, and watches its cluster file.

    `on_accepted`: called after all checks of a new revision. `file_hashes`: of this node's cluster file.
    """

    def __init__(
        self, library: RevisionLibrary, events: EventLog, on_accepted: Callable[[PreflightContext], None]
    ) -> None:
        self._library = library
        self._state = library.node_state
        self._events = events
        self._on_accepted = on_accepted
        self._subject: object = (self._state.revisions.check.revision, "", False)
        self._file_lane = Lane()
        self._ids_lane = Lane()
        self._flags_lane = Lane()
        self._weights_lane = Lane()
        self._used_lane = Lane()
        self.file_hashes: tuple[str, ...] = ("",)
        self._tasks = {"file": background.start_periodic_task("cluster file", self.compare_own_file, FILE_PERIOD_S)}
        self._tasks["weights"] = background.start_periodic_task("weights", self._read_weights_times, FILE_PERIOD_S)
        self._tasks["used"] = background.start_periodic_task("used weights", self._read_used_times, FILE_PERIOD_S)
        self.key_watch = key_watch.KeyWatch(library, events)
        self._tasks["keys"] = background.start_periodic_task(
            "API keys", self.key_watch.check_sources, key_watch.PERIOD_S
        )
        # Kubernetes replaces all files of a ConfigMap at each change, so only containers of `yrnode deploy` count.
        if self._state.revisions.own_image:
            self._tasks["mounts"] = background.start_periodic_task("mounts", self._read_mounts, MOUNTS_PERIOD_S)

    def follow_cluster(self, snapshot: Snapshot) -> None:
        """Begin to check a new revision, and end the checks of the previous one."""
        revisions = snapshot.revisions
        chosen = choose_current(snapshot)
        error = (
            revisions.rendered[chosen].problem if chosen == revisions.current else revisions.unavailable.get(chosen)
        )
        subject = chosen, error, snapshot.node_name in revisions.spares.machines
        if error is None or self._subject == subject:
            return
        self._subject = subject
        if previous := self._tasks.pop("check", None):
            previous.cancel()
        if error:
            self._record_check(RevisionCheck(chosen, error, is_unusable=True))
        else:
            check = partial(self._check_revision, chosen)
            self._tasks["check"] = background.start_task("revision check", check, may_end=True)

    async def _check_revision(self, revision: str) -> None:
        await self.compare_own_file()
        while problem := await asyncio.to_thread(_find_spare_problem, self._library.renderer, self._library.current):
            self._record_check(RevisionCheck(revision, self._state.redact(problem)))
            await asyncio.sleep(RETRY_DELAY_S)
        running = sorted(set(self._state.revisions.installed.values()) - {revision}, key=get_number)
        context = await asyncio.to_thread(self.create_context, revision)
        previous = await asyncio.to_thread(self.create_context, running[-1]) if running else None
        ports = {port.port for view in self._state.components.values() for port in view.spec.required_ports}
        optional = list_proven_services(self._state.revisions, revision)
        while context is not None and (
            problem := await asyncio.to_thread(find_revision_problem, context, previous, ports, optional)
        ):
            self._record_check(RevisionCheck(revision, self._state.redact(problem)))
            await asyncio.sleep(RETRY_DELAY_S)
        await self._check_flags(revision, context.specs if context else ())
        if context is not None:
            # Not while `apply` waits for the other nodes.
            await asyncio.sleep(RETRY_DELAY_S)
            self._on_accepted(context)

    def create_context(self, revision: str) -> PreflightContext | None:
        """Return the context for the host checks of a revision, or None if this node runs nothing in it."""
        library = self._library
        rendered = self._state.revisions.rendered.get(revision)
        loaded = library.loaded.get(revision)
        if not (rendered and rendered.specs and loaded) or self._state.node_name not in loaded.cluster.active_nodes:
            return None
        host = library.renderer.create_host(loaded, library.current.cluster)
        served = partial(has_served, library.renderer.state_dir, loaded.revision.text)
        find_served = partial(find_served_cluster, library.renderer.state_dir)
        specs = [spec for spec in rendered.specs if not spec.is_dormant]
        return PreflightContext(host, specs, node_running=True, has_served=served, find_served=find_served)

    async def _check_flags(self, revision: str, specs: Iterable[ComponentSpec]) -> None:
        """Accept the revision, and then let the programs parse the changed command lines of the ranks 0."""
        revisions = self._state.revisions
        heads = {
            spec.rollout_target: partial(check_flags, spec)
            for spec in specs
            if spec.rank == 0 and (check_flags := PROGRAMS[spec.kind].rollout.check_flags)
        }
        changed = [
            name for name in heads if revisions.is_different(name, revisions.assigned.get(name, revision), revision)
        ]
        flags = dict.fromkeys(changed, FlagCheck(FlagResult.CHECKING))
        models = self._list_new_models(revision, changed)
        times = await self._weights_lane.run(read_change_times, models) if models else {}
        self._record_check(RevisionCheck(revision, "", flags, weights_changed_at=times))
        for name in changed:
            running = (view.spec for view in self._state.components.values())
            ranks = (spec for spec in running if spec.group == name and spec.rank is not None)
            check = await self._flags_lane.run(heads[name], next(ranks, None))
            if (
                check.result is FlagResult.REJECTED
                and name_flag_check(name) in self._library.current.cluster.warn_only
            ):
                log.warning("vLLM rejects the flags of %s: %s; warn_only allows the rollout", name, check.detail)
                check = replace(check, result=FlagResult.NOT_CHECKED)
            flags = {**flags, name: check}
            self._record_check(replace(self._state.revisions.check, flags=flags))

    def _list_new_models(self, revision: str, groups: Iterable[str]) -> dict[str, str]:
        """Return the model in this revision of each group that runs another model or seed now."""
        loaded = self._library.loaded
        if revision not in loaded:
            return {}
        running = self._library.get_running_cluster().groups
        planned = {name: loaded[revision].cluster.groups[name] for name in groups if name in running}
        return {
            name: group.model
            for name, group in planned.items()
            if group.model != running[name].model or group.hash_seed != running[name].hash_seed
        }

    async def _read_weights_times(self) -> None:
        """Read the new models' change times again: weights may be copied between `apply` and the rollout."""
        checked = self._state.revisions.check
        if models := self._list_new_models(checked.revision, checked.flags):
            times = await self._weights_lane.run(read_change_times, models)
            check = self._state.revisions.check
            if check.revision == checked.revision and not times.items() <= check.weights_changed_at.items():
                self._record_check(replace(check, weights_changed_at={**check.weights_changed_at, **times}))

    async def _read_used_times(self) -> None:
        """Read when the present and the previous weights were changed.

        They may be overwritten while their blocks are still cached.
        """
        snapshot = self._state.create_snapshot(0.0)
        times = []
        for revisions in (list_examined_groups(snapshot), list_block_rollbacks(snapshot)):
            models = get_models(revisions, self._library.loaded)
            times.append(await self._used_lane.run(read_change_times, models) if models else {})
        used, rollback = times
        view = self._state.revisions
        if (used, rollback) != (view.used_weights_changed_at, view.rollback_weights_changed_at):
            self._state.revisions = replace(view, used_weights_changed_at=used, rollback_weights_changed_at=rollback)
            self._state.wake.set()

    async def _read_mounts(self) -> None:
        paths = ", ".join(list_replaced_mounts(self._library.current.cluster))
        if paths != self._state.revisions.replaced_mounts:
            self._state.revisions = replace(self._state.revisions, replaced_mounts=paths)
            self._state.wake.set()

    def _record_check(self, check: RevisionCheck) -> None:
        previous = self._state.revisions.check
        if check.problem and (previous.revision != check.revision or not previous.problem):
            cause = Cause(
                Reason.CONFIGURATION, Message("{}: {}", "{}：{}", name_revision(check.revision), check.problem)
            )
            self._events.emit(CONFIG, EventType.REVISION_REJECTED, cause)
        self._state.revisions = replace(self._state.revisions, check=check)
        self._state.wake.set()

    async def read_own_file(self) -> str:
        """Return the text, or an empty string if the file cannot be read in time."""
        try:
            return await run_with_timeout(self._file_lane.run(read_text, self._library.renderer.file), FILE_TIMEOUT_S)
        except (UsageError, asyncio.TimeoutError):
            return ""

    async def compare_own_file(self) -> None:
        """Record whether this node's file is edited or outdated. A copy of an older revision is not an edit."""
        text = await self.read_own_file()
        self.file_hashes = list_hashes(text)
        is_edited = False
        is_current = self._state.revisions.current.endswith(self.file_hashes)
        if text and not is_current:
            with contextlib.suppress(asyncio.TimeoutError):
                known = await run_with_timeout(self._ids_lane.run(self._library.files.list_ids), FILE_TIMEOUT_S)
                is_edited = not any(revision.endswith(self.file_hashes) for revision in known)
        view = self._state.revisions
        is_outdated = not is_current and not is_edited
        if (is_edited, is_outdated) != (view.has_unapplied_file, view.has_outdated_file):
            self._state.revisions = replace(view, has_unapplied_file=is_edited, has_outdated_file=is_outdated)
            self._state.wake.set()

    async def close(self) -> None:
        await background.cancel_tasks(*self._tasks.values())


def _find_spare_problem(renderer: Renderer, current: LoadedRevision) -> str:
    """Return what would certainly prevent this spare from starting the components of another node. Blocks.

    An empty string if there is nothing, or if this node is no spare.
    """
    if renderer.node not in current.cluster.spares.nodes:
        return ""
    for node in list_distinct_nodes(current.cluster):
        cluster = exchange_roles(current.cluster, node, renderer.node)
        try:
            host = renderer.create_host(replace(current, cluster=cluster), cluster)
            # A spare only continues what the replaced node has accepted, so nothing is refused here.
            context = PreflightContext(host, build_specs(host), node_running=True, has_served=lambda _: True)
            problem = find_revision_problem(context, None, ())
        except UsageError as e:
            problem = e.lines[0]
        if problem:
            return Message("in place of {}: {}", "接替 {} 时：{}", node, problem)
    return ""


def get_models(revisions: Mapping[str, str], loaded: Mapping[str, LoadedRevision]) -> dict[str, str]:
    """Return the model that each group has in its revision. `revisions` and the result are by group."""
    return {name: loaded[used].cluster.groups[name].model for name, used in revisions.items() if used in loaded}


def read_change_times(models: Mapping[str, str]) -> dict[str, float]:
    """Return by group when the files of its model were last changed.

    Older KV blocks may be from other weights. A model that is not a local path is left out. The call blocks.
    """
    times = {group: max(_list_change_times(Path(model)), default=0.0) for group, model in models.items()}
    return {group: min(time, END - 1) for group, time in times.items() if time > 0}


def _list_change_times(model: Path) -> Iterator[float]:
    """Yield the times at which the inodes of a model have changed.

    A copy can keep the time of modification, but not that of the inode. A link may have got another target.
    """
    if not model.is_absolute():
        return
    paths = [model, *filter(os.path.islink, model.parents)]
    with contextlib.suppress(OSError):
        paths += model.iterdir()
    for path in paths:
        with contextlib.suppress(OSError):
            yield path.lstat().st_ctime
            if path.is_relative_to(model):
                yield path.stat().st_ctime


def list_replaced_mounts(cluster: Cluster) -> list[str]:
    """Return the mounted files that the host has replaced, while this container still has the old ones.

    Only those count that the cluster file names outside `deploy`. The command `yrnode` compares the contents, but
    only on its own host. The other nodes publish what the kernel shows.
    """
    mounts = process_paths.read_text(MOUNT_TABLE).splitlines()
    deleted = process_paths.parse_mounts("\n".join(line for line in mounts if "//deleted " in line))
    if not deleted:
        return []
    values = cluster.model_dump_json(exclude={"deploy"})
    return sorted(path for path in deleted if re.search(rf"(?<![\w.-]){re.escape(path)}(?![\w.-])", values))
