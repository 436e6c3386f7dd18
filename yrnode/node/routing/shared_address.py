"""Connect keepalived to this node's state: whether it may hold `router.address`, and which other nodes there are."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from urllib.parse import urlsplit

from yrnode.config.local_node import find_interface
from yrnode.model.facts import Connection
from yrnode.model.layout import KEEPALIVED
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.node.coordination.node_prober import probe_port
from yrnode.node.state import NodeState
from yrnode.policy.components.routers import list_other_serving_routers
from yrnode.policy.published_health import list_routed_groups
from yrnode.policy.routing.shared_address import has_outlived_replicas, may_be_cut_off, may_hold_address
from yrnode.process.instance import Instance
from yrnode.process.paths import make_passable, read_text
from yrnode.process.termination import signal_processes
from yrnode.programs.router.address_files import CUT_OFF_FILE, WITHDRAWN_FILE
from yrnode.programs.router.keepalived_spec import build_reload_command
from yrnode.relay.protocol.gateways import is_local_address
from yrnode.util.arp import announce_address
from yrnode.util.loop_monitor import get_running_time
from yrnode.util.threads import Lane
from yrnode.util.timing import Backoff

HAND_OVER_TIMEOUT_S = 10.0
POLL_PERIOD_S = 0.1
SETTLE_S = 1.0
"""The extra wait for clients that have not yet received the announcement of the next holder."""
AFTER_CUT_S = 15.0
"""The low priority lasts this long after a cut, so that two holders have received each other's advertisements."""
ANNOUNCEMENT_PERIOD_S = 10.0
"""The holder repeats its gratuitous ARP this often, for clients that another holder has attracted during a cut."""
RELOAD_TIMEOUT_S = 30.0
MIN_RETRY_DELAY_S = 0.5
MAX_RETRY_DELAY_S = 10.0


class _Update:
    """Calls a blocking function whenever its arguments change. After an error, it tries again later."""

    def __init__(self, function: Callable[..., None]) -> None:
        self.error: BaseException | None = None
        """The error of the last call that has ended."""
        self._function = function
        self._lane = Lane()
        self._arguments: tuple[object, ...] = ()
        self._call: Future[None] | None = None
        self._backoff = Backoff(MIN_RETRY_DELAY_S, MAX_RETRY_DELAY_S)
        self._retry_at = math.inf

    def follow(self, now: float, *arguments: object) -> None:
        if self._call is not None and self._call.done():
            self.error, self._call = self._call.exception(), None
            if self.error is not None:
                self._retry_at = now + self._backoff.next_s()
        if arguments != self._arguments:
            self._arguments = arguments
            self._retry_at = now
            self._backoff.reset()
        if now >= self._retry_at:
            self._retry_at = math.inf
            self._call = self._lane.submit(self._function, *arguments)


class SharedAddress:
    """Does nothing on a node without keepalived."""

    def __init__(self, node_state: NodeState) -> None:
        self._node_state = node_state
        self._withdrawal = _Update(_write_flag)
        self._demotion = _Update(_write_flag)
        self._demoted_until = -math.inf
        self._reload = _Update(_reload_files)
        self._announcements = Lane()
        self._announce_at = time.monotonic() + ANNOUNCEMENT_PERIOD_S

    def follow_router(self, snapshot: Snapshot, keepalived: Instance | None) -> None:
        """Let keepalived follow the state of the router and the list of nodes. Each reconcile calls this.

        Raises the error of an update until that has succeeded, so that the step is shown as failed all that time.
        """
        view = snapshot.components.get(KEEPALIVED)
        address = self._find_address()
        self._node_state.holds_router_address = address is not None and is_local_address(address[0])
        if view is None:
            return
        directory = view.spec.created_dirs[0]
        may_hold = may_hold_address(list_routed_groups(snapshot), snapshot)
        if may_hold is not None:
            self._withdrawal.follow(snapshot.now, directory / WITHDRAWN_FILE, not may_hold)
        is_cut_off = may_be_cut_off(snapshot)
        if is_cut_off:
            self._demoted_until = snapshot.now + AFTER_CUT_S
        elif has_outlived_replicas(snapshot):
            # Otherwise this node would have the same priority as one that returns from a cut.
            self._demoted_until = -math.inf
        is_ready = view.state is ComponentState.READY
        may_announce = is_ready and self._node_state.holds_router_address and not is_cut_off
        self._repeat_announcement(snapshot.now, address[0] if address and may_announce else None)
        self._demotion.follow(snapshot.now, directory / CUT_OFF_FILE, snapshot.now < self._demoted_until)
        if keepalived is not None and is_ready:
            self._reload.follow(snapshot.now, view.spec, keepalived)
        # A keepalived that starts again reads its files anyway.
        if error := self._withdrawal.error or self._demotion.error or (self._reload.error if is_ready else None):
            # Each raise would lengthen its traceback.
            raise error.with_traceback(None)

    def _repeat_announcement(self, now: float, address: str | None) -> None:
        """Announce the address once in each period. With None, the period begins again.

        keepalived could do this, but would continue during a cut. If the cut ended just before an announcement,
        this node would attract the connections of the other holder, and reset them.
        """
        if address is not None and now >= self._announce_at:
            self._announcements.submit(_announce_if_held, address)
        if address is None or now >= self._announce_at:
            self._announce_at = now + ANNOUNCEMENT_PERIOD_S

    def _find_address(self) -> tuple[str, int] | None:
        view = self._node_state.components.get(KEEPALIVED)
        url = urlsplit(view.spec.url if view else "")
        return (url.hostname, url.port) if url.hostname and url.port else None

    async def wait_for_hand_over(self) -> None:
        """Wait until another node responds at the address, if one can. The router stops afterwards."""
        state = self._node_state
        address = self._find_address()
        if address is None or not list_other_serving_routers(state.node_name, state.create_snapshot(0.0)):
            return
        deadline = get_running_time() + HAND_OVER_TIMEOUT_S
        while get_running_time() < deadline:
            if not is_local_address(address[0]) and await probe_port(*address) is Connection.ACCEPTED:
                break
            await asyncio.sleep(POLL_PERIOD_S)
        await asyncio.sleep(SETTLE_S)


def _announce_if_held(address: str) -> None:
    # keepalived needs the same capability and interface, and reports their lack itself.
    with contextlib.suppress(OSError):
        if nic := find_interface(address):
            announce_address(address, nic)


def _write_flag(file: Path, is_set: bool) -> None:
    make_passable(file.parent)
    file.write_text(f"{is_set:d}\n")


def _reload_files(spec: ComponentSpec, keepalived: Instance) -> None:
    """Write keepalived's files and let it reload them, if they have changed.

    The files name all nodes, and those change without a rollout. A reload keeps the address.
    """
    old = {path: read_text(path) for path in spec.files}
    if old == spec.files or keepalived.record.main is None:
        return
    try:
        _write_files(spec.files)
        subprocess.run(build_reload_command(spec), env=spec.env, timeout=RELOAD_TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError):
        # So the next attempt finds the difference again.
        _write_files(old)
        raise
    signal_processes([p for p in keepalived.list_processes() if p.pid == keepalived.pid], signal.SIGHUP)


def _write_files(files: Mapping[Path, str]) -> None:
    for path, text in files.items():
        path.write_text(text)
