"""The daemon of `yrnode run`: connects the node with its API, with systemd, and with signals."""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import os
import shlex
import signal
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode import __version__
from yrnode.api.peer_listener import PeerListener
from yrnode.api.peer_routes import PeerRoutes
from yrnode.api.server import ApiServer
from yrnode.api.status import list_unready_reasons
from yrnode.cli.valid_file import ValidFileReporter
from yrnode.compat.migration.state_dir import migrate_state_dir
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_security import creates_certificates
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.layout import get_api_settings, get_node_directories
from yrnode.config.paths import CONTROL_SOCKET, DEFAULT_FILE, INSTALL_DIR
from yrnode.model.errors import UsageError
from yrnode.model.lifecycle import WITH_PROCESS, Tier
from yrnode.model.revision import name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.container.contract import BLOCKED_SIGNALS, EXIT_DETACHED, unblock_signals
from yrnode.node.daemon.composition import build_node
from yrnode.node.daemon.daemon_feature import DaemonFeature, load_feature
from yrnode.node.daemon.node_handle import NodeHandle
from yrnode.node.daemon.supervisor import Supervisor
from yrnode.node.deploy_watch import is_lease_held
from yrnode.node.revisions.generated_key import generate_first_key
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.node.revisions.security import JOIN_VARIABLE, lacks_default_certificates, may_join_without_tls
from yrnode.node.revisions.served_files import find_served_cluster, has_served
from yrnode.node.revisions.startup import LocalConfig, create_library, find_local_config, load_revisions
from yrnode.node.revisions.validation import FILE_PERIOD_S
from yrnode.process.heap import share_one_heap
from yrnode.process.launch import InstanceOwner
from yrnode.process.lock import lock_node
from yrnode.process.paths import make_passable
from yrnode.process.systemd_job import STOP_JOB, SystemdUnit, get_unit_job
from yrnode.process.termination import KILL_TIMEOUT_S
from yrnode.programs import filter_checks, secret_files
from yrnode.programs import host_checks as preflight
from yrnode.programs import specs as components
from yrnode.programs.base.checks.mount import find_mount_point, ping_mount
from yrnode.programs.base.preflight.directories import is_node_running
from yrnode.programs.etcd.certificate_authority import prepare_own_certificates
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.store.connect import check_client_settings, describe_missing_certificates
from yrnode.store.credentials import Credentials
from yrnode.telemetry import systemd_library
from yrnode.telemetry.log import configure_logging
from yrnode.telemetry.systemd_notify import SystemdNotifier, get_watchdog_s, send_notification
from yrnode.util import threads

if TYPE_CHECKING:
    from yrnode.interface.control import LocationJson

log = logging.getLogger("yrnode.run")

FEATURES = ("read_ahead", "drill", "availability", "notifications", "requests", "backup")
"""The folders of `features/` that take part in the daemon. The others are only commands."""
STOP_MARGIN_S = 30.0
MOUNT_REPORT_PERIOD_S = 5.0
MIN_NOTIFY_PERIOD_S = 0.02
MAX_NOTIFY_PERIOD_S = 1.0
NOTIFICATIONS_PER_WATCHDOG = 4
_SIGHUP_NOTICE = "SIGHUP changes nothing; to use an edited cluster file, run: yrnode apply"


def run_daemon(
    args: argparse.Namespace, unit: SystemdUnit | None, below_init: bool, early_signals: Sequence[int]
) -> int:
    """Run until all components have stopped, or are left running for the next daemon. Return the exit code.

    `unit`: the systemd unit of this process, if any. `early_signals`: SIGTERMs that have arrived already. UsageError
    before anything has started.
    """
    share_one_heap()
    systemd_library.LIBRARY.load()
    features = load_features()
    local = _require_certificates(find_local_config(args.config, args.node, _wait_for_mount))
    local = generate_first_key(local)
    secrets = KnownSecrets()
    own = get_node_directories(local.cluster, local.renderer.node)
    owner = InstanceOwner(f"{local.cluster.cluster}/{local.renderer.node}", own.state_dir, own.run_dir)
    loaded, warnings = _check_start(local)
    with lock_node(local.renderer.state_dir):
        library = create_library(local, loaded, secrets)
        configure_logging(redact=secrets)
        migrate_state_dir(owner)
        _prepare_own_certificates(local.cluster)
        if local.file_error:
            used = f"node {local.renderer.node} with {name_revision(local.current.id)}"
            log.warning("starting as %s, because the file is refused: %s", used, local.file_error)
        for line in warnings:
            log.warning("check: %s", line)
        for line in local.renderer.parse_file(local.current, name_revision(local.current.id)).warnings:
            log.warning("%s", line)
        daemon = _Daemon(local.cluster, library, features, unit, restartable=unit is not None or below_init)
        asyncio.run(daemon.run(early_signals))
        if unit is not None and daemon.supervisor.detached:
            # From now on, systemd's job says what a further signal is for.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            if get_unit_job(unit) == STOP_JOB:
                log.info("restart was changed to stop; stopping all components")
                local = replace(local, saved=library.saved, current=library.current.revision)
                library = create_library(local, library.loaded, secrets)
                daemon = _Daemon(local.cluster, library, features, unit, restartable=False)
                asyncio.run(daemon.run(early_signals, shut_down=True))
    return EXIT_DETACHED if daemon.failed or (below_init and daemon.supervisor.detached) else 0


def load_features() -> list[type[DaemonFeature]]:
    return list(map(load_feature, FEATURES))


def _wait_for_mount(key: str, path: Path) -> None:
    """Wait until the directory's file system responds, and report regularly that it does not."""
    ping = threads.POOL.submit(ping_mount, path, True)
    while wait([ping], MOUNT_REPORT_PERIOD_S).not_done:
        reason = f"{key} {path}: no answer from mount {find_mount_point(path)}; yrnode starts when it answers"
        # After a timeout of the start, the next daemon would wait for the same mount.
        send_notification(STATUS=reason, EXTEND_TIMEOUT_USEC=str(int(4 * MOUNT_REPORT_PERIOD_S * 1e6)))
        log.warning("%s", reason)


def _require_certificates(local: LocalConfig) -> LocalConfig:
    """Raise UsageError if a node lacks the default certificates, unless it may join a cluster that has none."""
    cluster, renderer = local.cluster, local.renderer
    if cluster.has_own_certificates or not lacks_default_certificates(cluster):
        return local
    options = "" if renderer.file == DEFAULT_FILE else f" --config {shlex.quote(renderer.file)}"
    problem = describe_missing_certificates(cluster, options)
    if not local.saved.current and _joins_open_cluster(joining := local.leave_open()):
        return joining
    if creates_certificates(cluster):
        return local
    advice = f"; to join an existing cluster that has none, start this node once with {JOIN_VARIABLE}=1"
    raise UsageError(problem if local.saved.current else problem + advice)


def _joins_open_cluster(local: LocalConfig) -> bool:
    cluster, node = local.cluster, local.renderer.node
    # `deploy` has read the mark on the other hosts, and would have brought certificates.
    is_deployed = _is_deployment_at_work()
    # An earlier daemon was allowed to join, and has ended before it could save a revision.
    is_running = is_node_running(components.create_host(cluster, node, os.environ, scripts=()))
    return is_deployed or is_running or may_join_without_tls(os.environ)


def _prepare_own_certificates(cluster: Cluster) -> None:
    """Create the certificates of a cluster on one machine.

    A single node also replaces those that are damaged or for another address. Several nodes may have a CA.
    """
    directory = cluster.etcd.tls.directory if cluster.etcd.tls and creates_certificates(cluster) else None
    if directory is not None and (cluster.has_one_node or lacks_default_certificates(cluster)):
        try:
            prepare_own_certificates(directory, [node.address for node in cluster.nodes.values()])
        except OSError as e:
            raise UsageError(f"etcd.tls: cannot create etcd's certificates in {directory}: {e.strerror}") from None


def _check_start(local: LocalConfig) -> tuple[dict[str, LoadedRevision], list[str]]:
    """Return the loaded revisions and the warnings. UsageError if the node cannot start.

    Running components need a daemon in any case, and so does the correction of a revision that is not in use.
    """
    cluster = local.cluster
    renderer = local.renderer
    check_client_settings(cluster)
    own = get_node_directories(cluster, renderer.node)
    for key, path in (("run_dir", own.run_dir), ("log_dir", own.log_dir)):
        _wait_for_mount(key, path)
    is_running = partial(is_node_running, components.create_host(cluster, renderer.node, os.environ, scripts=()))
    if (writable := find_world_writable_files(Path(renderer.file))) and not is_running():
        raise UsageError(*writable)
    loaded = load_revisions(local)
    current = loaded[local.current.id]
    errors = list[str]()
    warnings = list[str]()
    if current.error:
        (warnings if is_running() else errors).append(current.error)
    elif renderer.node in current.cluster.nodes:
        host = renderer.create_host(current, current.cluster)
        specs = components.build_specs(host)
        # Only the very first start fails for a service: later, the ranks must come back after a reboot.
        optional = [spec.name for spec in specs if spec.tier is Tier.SERVICE and local.saved.current]
        # Only the cluster's revision shows whether it has the filter. The components then wait for that.
        # `deploy` has read it on the other hosts, and has checked this one.
        optional += [] if local.may_create_cluster and not _is_deployment_at_work() else [filter_checks.NAME]
        served = partial(has_served, renderer.state_dir, local.current.text)
        is_deployed = _awaits_deployment(local)
        find_served = partial(find_served_cluster, renderer.state_dir)
        errors, warnings = preflight.evaluate_start(
            host, specs, optional, served, find_served, only_protective=is_deployed
        )
    if errors and local.is_in_use:
        hint = f" (in revision {local.current.number}; after an edit of the file, run: yrnode apply --local)"
        raise UsageError(errors[0] + (hint if local.saved.current else ""), *errors[1:])
    warnings += (finding.line for finding in secret_files.check_secret_files(renderer.file, cluster))
    warnings += (f"{line}; yrnode will refuse to start when none of its components run" for line in writable)
    return loaded, errors + warnings


def _awaits_deployment(local: LocalConfig) -> bool:
    """Return whether `deploy` restarts this node. It has checked its file here, and applies it only afterwards."""
    return bool(local.saved.current) and _is_deployment_at_work()


def _is_deployment_at_work() -> bool:
    return INSTALL_DIR.is_dir() and is_lease_held()


@dataclass
class _Daemon:
    """The running node, its signal handlers, and what it reports to systemd."""

    cluster: Cluster
    library: RevisionLibrary
    feature_kinds: Sequence[type[DaemonFeature]]
    unit: SystemdUnit | None
    restartable: bool
    """Whether the daemon is started again when it ends."""
    failed: bool = False
    """Whether the daemon ends because of an internal error."""
    supervisor: Supervisor = field(init=False)
    _sigterm_task: asyncio.Task[None] | None = None
    _stopping_since: float | None = None

    async def run(self, early_signals: Sequence[int], shut_down: bool = False) -> None:
        """Run the node until it shuts down or detaches.

        With `shut_down`, only adopt the running components and stop them.
        """
        loop = asyncio.get_running_loop()
        # The handlers run only after the node is complete, since building it does not yield to the event loop.
        loop.add_signal_handler(signal.SIGTERM, self._handle_sigterm)
        loop.add_signal_handler(signal.SIGINT, lambda: self.supervisor.shut_down())  # noqa: PLW0108  not created yet
        # Without a handler, this signal would end the daemon.
        loop.add_signal_handler(signal.SIGHUP, log.info, _SIGHUP_NOTICE)
        loop.add_signal_handler(signal.SIGUSR1, lambda: self.supervisor.detach())  # noqa: PLW0108
        async with AsyncExitStack() as stack:
            node = build_node(
                self.cluster,
                self.library,
                __version__,
                stack,
                restart_daemon=self._restart,
                feature_kinds=self.feature_kinds,
            )
            self.supervisor = node.supervisor
            unblock_signals(*BLOCKED_SIGNALS)
            if shut_down:
                self.supervisor.shut_down()
            location = self._describe_location(node)
            api = self._create_api(node, location)
            await api.start()
            stack.push_async_callback(api.close)
            await self._serve_peers(api, node)
            notifications = background.start_task("systemd notifications", self._notify_systemd, may_end=True)
            reporter = ValidFileReporter(location, self.supervisor.revisions.validator.read_own_file)
            validations = background.start_periodic_task("valid file", reporter.update, FILE_PERIOD_S)
            if early_signals:
                self._handle_sigterm()
            try:
                await self.supervisor.run()
            finally:
                tasks = (notifications, validations, self._sigterm_task)
                await background.cancel_tasks(*(task for task in tasks if task is not None))
                status = "components keep running" if self.supervisor.detached else "all components have stopped"
                send_notification(STOPPING="1", STATUS=status)

    def _describe_location(self, node: NodeHandle) -> LocationJson:
        renderer = self.library.renderer
        own = get_node_directories(self.cluster, renderer.node)
        return {
            "cluster": node.identity.cluster,
            "node": node.identity.node,
            "file": renderer.file,
            "state_dir": str(own.state_dir),
            "log_dir": str(own.log_dir),
        }

    def _create_api(self, node: NodeHandle, location: LocationJson) -> ApiServer:
        listen = get_api_settings(self.cluster, self.library.renderer.node)
        run_dir = get_node_directories(self.cluster, self.library.renderer.node).run_dir
        make_passable(run_dir)
        return ApiServer(node, listen.host, listen.port, run_dir / CONTROL_SOCKET, location)

    async def _serve_peers(self, api: ApiServer, node: NodeHandle) -> None:
        """Serve the API for other nodes if there are certificates. It is never served without TLS."""
        tls = self.cluster.etcd.tls
        if self.cluster.has_own_certificates:
            return
        if tls and tls.cert and (context := Credentials(tls.ca, tls.cert, tls.key).server_context()):
            renderer = self.library.renderer
            get_cluster = self.library.get_running_cluster
            routes = PeerRoutes(node, get_cluster, renderer.file, self.supervisor.node_state.redact)
            listener = PeerListener(renderer.node, get_cluster, context, node.events)
            await api.serve_peers(routes.create_app(), listener)

    def _handle_sigterm(self) -> None:
        """Stop all components, unless systemd restarts the daemon or only the daemon was killed."""
        if self.unit is None:
            self.supervisor.shut_down()
        elif self._sigterm_task is None or self._sigterm_task.done():
            self._sigterm_task = asyncio.create_task(self._follow_systemd_job(self.unit), name="systemd job")

    async def _follow_systemd_job(self, unit: SystemdUnit) -> None:
        job = await asyncio.to_thread(get_unit_job, unit)
        log.info("received SIGTERM; systemd's job for %s: %s", unit.name, job or "none, or unreadable")
        if job == STOP_JOB:
            self.supervisor.shut_down()
        elif not self.supervisor.node_state.shutting_down:
            self.supervisor.detach()

    def _restart(self) -> bool:
        """End the daemon after an internal error, if it will be started again. Return whether it ends."""
        if not self.restartable or self.supervisor.node_state.shutting_down:
            return False
        self.failed = True
        self.supervisor.detach()
        return True

    async def _notify_systemd(self) -> None:
        """Report the status to systemd, often enough for its watchdog.

        READY means that the reconcile loop and the API work, not that the components are ready: loading the weights
        may take half an hour, which must not count as a failed start. To wait for that, use `yrnode probe ready`.
        """
        if "NOTIFY_SOCKET" not in os.environ:
            return
        notifier = SystemdNotifier()
        period_s = min(MAX_NOTIFY_PERIOD_S, (get_watchdog_s() or math.inf) / NOTIFICATIONS_PER_WATCHDOG)
        while True:
            snapshot = self.supervisor.create_snapshot()
            try:
                status = format_status_line(snapshot)
            except Exception as e:
                # The watchdog must be notified in any case.
                status = f"status unknown: {e!r}"
            stop_timeout_s = self._get_remaining_stop_time(snapshot)
            ready = notifier.send_changes(self.supervisor.reconcile_count, status, stop_timeout_s)
            await asyncio.sleep(period_s if ready else MIN_NOTIFY_PERIOD_S)

    def _get_remaining_stop_time(self, snapshot: Snapshot) -> float | None:
        if not snapshot.shutting_down:
            return None
        if self._stopping_since is None:
            self._stopping_since = snapshot.now
        return max(0.0, self._stopping_since + estimate_stop_time(snapshot) - snapshot.now)


def estimate_stop_time(snapshot: Snapshot) -> float:
    """Return the longest time that an orderly stop may take.

    Tiers stop one after another, their components together.
    """
    longest_s: dict[Tier, float] = defaultdict(float)
    for component in snapshot.components.values():
        longest_s[component.tier] = max(longest_s[component.tier], component.spec.stop_grace_s + KILL_TIMEOUT_S)
    return sum(longest_s.values()) + STOP_MARGIN_S


def format_status_line(snapshot: Snapshot) -> str:
    """Return the status line that `systemctl status` shows."""
    if snapshot.shutting_down:
        running = [c.name for c in snapshot.components.values() if c.state in WITH_PROCESS]
        return f"stopping {', '.join(running)}" if running else "all components have stopped"
    reasons = list(list_unready_reasons(snapshot).values())
    if not reasons:
        return f"ready: {', '.join(snapshot.components)}"
    more = f" (and {len(reasons) - 1} more: yrnode status)" if len(reasons) > 1 else ""
    return f"not ready: {reasons[0]}{more}"
