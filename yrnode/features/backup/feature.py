"""The daemon's part of a restore: it completes one that was begun while it did not run."""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path

from yrnode.config.paths import FIRST_REVISION_FILE, PENDING_RESTORES
from yrnode.explain.incidents.overview import Overview
from yrnode.model.json_text import parse_object
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureContext
from yrnode.policy.revisions.current import find_change_blocker
from yrnode.process.python_command import build_yrnode_command
from yrnode.programs.base.preflight.command import run_command
from yrnode.util.failure_counts import FAILURES
from yrnode.util.timing import Backoff

log = logging.getLogger("yrnode.node")

MIN_RETRY_S = 2.0
MAX_RETRY_S = 60.0
TIMEOUT_S = 1800.0


class BackupFeature(DaemonFeature):
    """Runs `yrnode restore` for each archive in `state_dir`, so that a large one costs the daemon no memory."""

    name = "backup"

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._has_joined = asyncio.Event()
        self._task = background.start_task("complete a restore", self._restore_all)

    def observe(self, overview: Overview, snapshot: Snapshot) -> None:
        if not (self._has_joined.is_set() or snapshot.revisions.is_provisional or find_change_blocker(snapshot)):
            self._has_joined.set()

    async def _restore_all(self) -> None:
        await self._has_joined.wait()
        backoff = Backoff(MIN_RETRY_S, MAX_RETRY_S)
        while True:
            if not (archives := await asyncio.to_thread(self._list_archives)):
                # A restore over ssh leaves an archive also if this daemon has only responded late.
                await asyncio.sleep(MAX_RETRY_S)
            elif not await asyncio.to_thread(self._restore, archives[0]):
                await asyncio.sleep(backoff.next_s())

    def _list_archives(self) -> list[Path]:
        """List the newest first, so that its history counts. The call blocks."""
        return sorted(self._context.state_dir.glob(PENDING_RESTORES), reverse=True)

    def _restore(self, archive: Path) -> bool:
        """Restore the archive and remove it. Return False after a failure. The call blocks."""
        renderer = self._context.library.renderer
        options = ("--yes", "-o", "json", "--config", renderer.file, "--node", renderer.node)
        result = run_command(build_yrnode_command("restore", str(archive), *options), dict(os.environ), TIMEOUT_S)
        merged = parse_object(result.output).get("merged")
        if not merged:
            FAILURES.add(f"restore {archive}", result.describe_failure())
            return False
        for line in merged["warnings"]:
            log.warning("restore: %s", line)
        archive.with_name(FIRST_REVISION_FILE).unlink(missing_ok=True)
        archive.unlink(missing_ok=True)
        FAILURES.forget(f"restore {archive}")
        return True

    async def close(self) -> None:
        await background.cancel_tasks(self._task)


FEATURE = BackupFeature
