"""Build everything that the daemon of one node consists of."""

from __future__ import annotations

import asyncio
import socket
import time
import uuid
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from yrnode import threads
from yrnode.compat.migration.etcd import migrate_etcd
from yrnode.config import layout
from yrnode.config.certificates import list_certificate_files
from yrnode.config.cluster import Cluster
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.model.cluster import NodeRegistration
from yrnode.model.identity import DaemonIdentity
from yrnode.node import background
from yrnode.node.availability.local_history import AVAILABILITY_FILE
from yrnode.node.availability.recorder import AvailabilityRecorder
from yrnode.node.availability.service_observer import ServiceObserver
from yrnode.node.clock_monitor import ClockMonitor
from yrnode.node.coordination import absent_nodes, etcd_finder, silent_workers
from yrnode.node.coordination.address_monitor import AddressMonitor
from yrnode.node.coordination.cluster_sync import ClusterSync
from yrnode.node.coordination.engine_recovery import EngineMonitors
from yrnode.node.coordination.etcd_monitor import ALARM_PERIOD_S, EtcdMonitor
from yrnode.node.coordination.group_coordinator import GroupCoordinator, choose_rpc_port
from yrnode.node.coordination.node_registrar import NodeRegistrar, collect_facts, compute_owner_id
from yrnode.node.coordination.prefill_servers import list_ready_prefill_servers, list_ready_servers
from yrnode.node.daemon.etcd_recovery import EtcdRecovery
from yrnode.node.daemon.node_service import LocalNodeService
from yrnode.node.daemon.restore import restore_node
from yrnode.node.daemon.supervisor import Supervisor
from yrnode.node.incidents.incident_tracker import IncidentTracker
from yrnode.node.incidents.resource_monitor import ResourceMonitor
from yrnode.node.incidents.system_details import SAMPLE_PERIOD_S, SystemDetails
from yrnode.node.notifications.notifier import Notifier, WriteText
from yrnode.node.operator.drill import FaultInjector
from yrnode.node.persisted_state import PersistedState
from yrnode.node.ranks.read_ahead import ReadAhead
from yrnode.node.ranks.standbys import Standbys
from yrnode.node.ranks.start_tracker import StartTracker
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.node.revisions.validation import RevisionValidator
from yrnode.node.routing.router_access import RouterAccess
from yrnode.node.routing.routing import Routing
from yrnode.node.runner.component_runner import RunnerContext
from yrnode.node.runner.directory_monitor import DirectoryMonitor
from yrnode.node.runner.log_monitor import LogMonitor
from yrnode.node.runner.runner_set import RunnerSet
from yrnode.node.runner.start_times import START_TIMES_FILE, StartTimeHistory
from yrnode.node.scheduling import DAEMON_OFFSET_S
from yrnode.node.state import NodeState
from yrnode.node.step_errors import StepErrors
from yrnode.node.warning_events import WarningEvents
from yrnode.policy.components import etcd_nodes, phase
from yrnode.policy.ranks.rank_faults import has_sleeping_rank
from yrnode.policy.routing.route import lacks_group, list_routes
from yrnode.process import subreaper
from yrnode.process.control_group import ControlGroup
from yrnode.process.launch import InstanceOwner
from yrnode.process.reaper import Reaper
from yrnode.programs.base.checks.address import needs_address_check
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.base.hooks import HookContext
from yrnode.programs.etcd.member_list import EtcdContext
from yrnode.programs.node_facts import collect_node_facts
from yrnode.programs.router.router_completion import RouterContext
from yrnode.programs.vllm.checks.answer_records import ANSWERS_FILE, AnswerRecords
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.store.availability import HistoryStore
from yrnode.store.connect import connect, load_credentials
from yrnode.store.datasystem import DatasystemKeys
from yrnode.store.http_responses import open_session
from yrnode.store.keys import ClusterKeys
from yrnode.store.revisions import RevisionStore
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.metrics import Metrics

ETCD_TIMEOUT_S = 2.0
FILES_PERIOD_S = 5.0
FILES_OFFSET_S = DAEMON_OFFSET_S + 0.25
"""Between the turns of the checks, when the event loop is idle."""


def build_node(
    cluster: Cluster,
    library: RevisionLibrary,
    version: str,
    stack: AsyncExitStack,
    *,
    restart_daemon: Callable[[], bool],
    write_notification: WriteText,
) -> LocalNodeService:
    """Build the node, and adopt the components that run. `stack` closes all parts, the last one first.

    Must be called in a running event loop. It never yields to the loop, so no task runs before the node is complete.
    Unlike everything that runs later, it reads files on the thread of the loop.
    `cluster`: for the keys that no rollout changes. `restart_daemon`: see `BackgroundTasks`.
    """
    subreaper.become_subreaper()
    asyncio.get_running_loop().set_default_executor(threads.POOL)
    node_state = library.node_state
    get_cluster = library.get_running_cluster
    node = node_state.node_name
    redact = node_state.redact
    directories = layout.get_node_directories(cluster, node)
    keys = ClusterKeys(cluster.cluster)
    persisted_state = PersistedState(directories.state_dir)
    events = EventLog(directories.state_dir / "events.jsonl", redact=redact)
    background.install_tasks(background.BackgroundTasks(events, node_state, restart_daemon))
    step_errors = StepErrors(node_state)
    node_state.catch = step_errors.catch

    # Connections
    credentials = load_credentials(cluster)
    store = connect(cluster, timeout_s=ETCD_TIMEOUT_S, credentials=credentials)
    stack.push_async_callback(store.close)
    http = open_session(ServerConnector())
    stack.push_async_callback(http.close)

    # Coordination with the other nodes
    datasystem_keys = DatasystemKeys(cluster.datasystem.cluster_name)
    prefixes = [keys.root, keys.revisions, keys.acceptances]
    prefixes += datasystem_keys.roots if cluster.datasystem.enabled else ()
    finder = etcd_finder.EtcdFinder(store, credentials, node_state, events, get_cluster)
    stack.push_async_callback(finder.close)
    migrate = partial(migrate_etcd, store, keys)
    etcd_monitor = EtcdMonitor(
        store,
        keys.etcd_data_id,
        lambda: layout.build_etcdctl_command(get_cluster()),
        node_state,
        events,
        prefixes,
        migrate,
    )
    revoke_leases = silent_workers.SilentWorkers(store, node_state, get_cluster).revoke_leases
    stack.push_async_callback(
        background.cancel_tasks,
        background.start_task("etcd availability", etcd_monitor.run),
        background.start_periodic_task("silent workers", revoke_leases, silent_workers.PERIOD_S),
        background.start_periodic_task("etcd endpoints", finder.follow_cluster, etcd_finder.PERIOD_S),
        background.start_periodic_task("etcd alarms", etcd_monitor.check_alarms, ALARM_PERIOD_S),
        background.start_periodic_task(
            "absent nodes", lambda: absent_nodes.probe_absent_nodes(node_state, get_cluster()), absent_nodes.PERIOD_S
        ),
    )
    # Other nodes show it, and cannot use the address that stands for all interfaces.
    listen = layout.get_api_settings(cluster, node).listen
    host, _, port = listen.rpartition(":")
    api_address = f"{cluster.nodes[node].address}:{port}" if host in ("0.0.0.0", "[::]") else listen  # noqa: S104
    owner_id = compute_owner_id(directories.state_dir)
    registration = NodeRegistration(
        uuid.uuid4().hex[:12],
        owner_id,
        version,
        api_address=api_address,
        hostname=socket.gethostname(),
    )
    registrar = NodeRegistrar(store, node_state, events, keys.node(node), registration, keys.shutdown(node))
    stack.push_async_callback(registrar.close)
    workers = partial(_list_worker_addresses, library)
    cluster_sync = ClusterSync(store, node_state, persisted_state, events, registrar, keys, datasystem_keys, workers)
    stack.push_async_callback(cluster_sync.close)
    warnings = WarningEvents(events)
    groups = GroupCoordinator(
        node_state,
        persisted_state,
        events,
        warnings,
        cluster_sync,
        registrar,
        lambda name: choose_rpc_port(get_cluster(), node, name),
    )
    publish_facts = partial(collect_facts, publish=registrar.publish_facts)
    validator = RevisionValidator(
        library, events, lambda context: publish_facts(partial(collect_node_facts, context))
    )
    revisions = RevisionSync(library, RevisionStore(store, keys), events, validator, lambda: cluster_sync.connection)
    stack.push_async_callback(revisions.close)

    # Components
    metrics = Metrics(
        node, version, lambda: node_state.create_snapshot(time.monotonic()), list_certificate_files(cluster, node)
    )
    routing = Routing(RouterAccess(library, http), groups)
    stack.push_async_callback(routing.close)

    shared = {
        RankContext: _create_rank_context(node_state, get_cluster, directories.state_dir, metrics.cache_history),
        RouterContext: _create_router_context(node_state),
    }
    context = CheckContext(http, store, etcd_monitor.get_available_s, redact=redact, shared=shared)
    owner = InstanceOwner(f"{cluster.cluster}/{node}", directories.state_dir, directories.run_dir)
    standbys = Standbys(node_state, owner)
    stack.push_async_callback(standbys.close)
    runner_context = RunnerContext(
        node_state,
        owner,
        checks=context,
        report_removed=metrics.count_leftovers,
        stop_traffic=routing.stop_traffic,
        prepare_hand_over=standbys.prepare_hand_over,
    )
    etcd = EtcdContext(
        credentials,
        get_cluster,
        lambda: etcd_nodes.has_current_nodes(node_state.create_snapshot(0.0)),
        finder.find_successor,
    )
    runners = RunnerSet(runner_context, HookContext(node_state, cluster, node, owner, events, {EtcdContext: etcd}))
    stack.push_async_callback(runners.close)
    reaper = Reaper(
        lambda: {pid for runner in runners.values() for pid in runner.watched_pids},
        lambda: any(runner.is_launching for runner in runners.values()),
    )
    stack.callback(reaper.close)
    directory_monitor = DirectoryMonitor(get_cluster, node_state, events)
    stack.push_async_callback(directory_monitor.close)
    stack.push_async_callback(ReadAhead(node_state).close)
    log_monitor = LogMonitor(node_state, runners, events, directory_monitor.disk_growth)
    start_times = StartTimeHistory(directories.state_dir / START_TIMES_FILE)
    start_file_task = partial(background.start_periodic_task, period_s=FILES_PERIOD_S, offset_s=FILES_OFFSET_S)
    # Separate tasks, so that instances are still recorded while the mount of the logs does not answer.
    stack.push_async_callback(
        background.cancel_tasks,
        start_file_task("logs", log_monitor.limit_logs),
        start_file_task("start times", partial(start_times.publish_times, node_state)),
        start_file_task("instance records", runners.save_records),
        start_file_task("instances", runners.maintain_instances),
        background.start_task("connections", partial(runners.resume_after_outages, etcd_monitor.outage_ended)),
    )
    fault_injector = FaultInjector(node_state, events, lambda name: runners[name].instance)
    stack.callback(fault_injector.cancel)
    _start_system_details(node_state, events, stack)

    clock = ClockMonitor(node_state, events)
    restore_node(node_state, persisted_state, runners, events)
    follow_revisions(node_state, time.monotonic())
    runners.follow_components()
    if needs_address_check(cluster, node):
        monitor = AddressMonitor(cluster, store, node_state, events)
        stack.push_async_callback(background.cancel_tasks, background.start_task("address", monitor.run))
    if node_state.revisions.check.revision and (checked := validator.create_context(node_state.revisions.current)):
        publish_facts(partial(collect_node_facts, checked))
    starts = StartTracker(node_state, directories.state_dir)
    stack.push_async_callback(starts.close)
    incidents = IncidentTracker(node_state, events)
    history = HistoryStore(store, keys.availability)
    recorder = AvailabilityRecorder(node_state, history, directories.state_dir / AVAILABILITY_FILE)
    observer = ServiceObserver(node_state, events, recorder, get_cluster)
    stack.push_async_callback(observer.close)
    engines = EngineMonitors(node_state, get_cluster, http)
    stack.push_async_callback(engines.close)
    supervisor = Supervisor(
        node_state,
        events,
        metrics,
        warnings,
        clock,
        cluster_sync,
        groups,
        revisions,
        runners,
        routing,
        incidents,
        observer,
        starts,
        engines,
        step_errors,
    )
    notifier = Notifier(
        node_state, events, lambda: library.current.cluster, directories.state_dir, write_notification
    )
    stack.push_async_callback(notifier.close)
    identity = DaemonIdentity(node, cluster.cluster, version, time.time())
    etcd_recovery = EtcdRecovery(revisions, cluster_sync, finder)
    return LocalNodeService(identity, events, metrics, supervisor, fault_injector, notifier, etcd_recovery)


def _create_router_context(state: NodeState) -> RouterContext:
    return RouterContext(
        list_routes=lambda: list_routes(state.create_snapshot(time.monotonic())),
        lacks_group=lambda: lacks_group(state.create_snapshot(time.monotonic())),
    )


def _create_rank_context(
    state: NodeState, get_cluster: Callable[[], Cluster], state_dir: Path, cache_history: CacheHistory
) -> RankContext:
    def describe_unready_nodes(group: str) -> str:
        view = state.groups[group]
        return phase.describe_other_unready_nodes(view, state.cluster, state.cluster_synced, state.node_name)

    return RankContext(
        answer_records=AnswerRecords(state_dir / ANSWERS_FILE),
        cache_history=cache_history,
        describe_other_unready_nodes=describe_unready_nodes,
        get_longest_stall_s=lambda group: state.groups[group].record.longest_stall_s,
        list_group_urls=lambda group: [backend.url for backend in layout.list_group_backends(get_cluster(), group)],
        list_prefill_servers=lambda group: list_ready_prefill_servers(state, get_cluster(), group),
        list_servers=lambda group: list_ready_servers(state, get_cluster(), group),
        is_group_ready=lambda group: state.groups[group].ready_since is not None,
        is_on_trial=lambda group: state.groups[group].record.rollout.may_return,
        has_sleeping_rank=lambda group: has_sleeping_rank(group, state.create_snapshot(time.monotonic())),
    )


def _list_worker_addresses(library: RevisionLibrary) -> dict[str, str]:
    cluster = library.get_running_cluster()
    return {name: layout.get_worker_address(cluster, name) for name in cluster.nodes}


def _start_system_details(node_state: NodeState, events: EventLog, stack: AsyncExitStack) -> None:
    control_group = ControlGroup()
    details = SystemDetails(node_state, events, control_group)
    node_state.explain_failure = details.explain_failure
    stack.push_async_callback(
        background.cancel_tasks,
        background.start_periodic_task("system counters", details.sample, SAMPLE_PERIOD_S),
        background.start_task("system findings", details.report_findings),
        background.start_task("resources", ResourceMonitor(node_state, events, control_group).run),
    )
