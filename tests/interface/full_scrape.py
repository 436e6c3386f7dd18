"""Scrapes of a node in states that together give every metric a sample, and so its labels."""

import asyncio
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from tests.api.fake_node_handle import BAD, R0, rank, snapshot, view
from tests.api.incident_states import PORT_IN_USE, create_restart
from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.certs import make_certs
from tests.support.features import create_feature
from tests.support.request_records import create_report, create_stream
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.explain.status.restart_timing import RestartStep
from yrnode.features.notifications.feature import NotificationsFeature
from yrnode.features.notifications.records import NotifyStatus
from yrnode.features.read_ahead.feature import ReadAhead, WeightStatus
from yrnode.model.cache_breaker import BreakerReport, CallCounts
from yrnode.model.facts import StartTimes
from yrnode.model.layout import KEEPALIVED
from yrnode.model.lifecycle import Tier
from yrnode.model.npu import Npu, NpuSample
from yrnode.model.rank_start import RankStart, StartMarker, StartPhase
from yrnode.model.resources import Resource, ResourceUse
from yrnode.model.standby import StandbyState, StandbyStatus
from yrnode.model.traffic import RelayCounts, RelayUsage
from yrnode.node.daemon.daemon_feature import FeatureSet
from yrnode.relay.protocol.token_usage import UsageRow
from yrnode.telemetry.metrics import Metrics


def list_snapshots():
    loading = snapshot(
        replace(rank(R0), breaker=BreakerReport({"load": CallCounts()})),
        view(KEEPALIVED, Tier.SERVICE),
        node_checks={"log_dir": BAD},
        standbys={R0: StandbyStatus(next(iter(StandbyState)), 7, 1024)},
        resources=(ResourceUse(Resource.HOST_TASKS, 10, 100, "the host"),),
        npus=NpuSample((Npu(0, "910B", "OK", 512, 1024),), 990.0),
        relay_counts=RelayCounts(),
        relay_usage=(RelayUsage(1024, 1.5, {"too_many_bytes": 1}),),
        dropped_access_lines={"flood": 0, "disk": 1},
        start_times=StartTimes(ranks={R0: (RankStart("r1", position=StartMarker(StartPhase.WEIGHTS, 50)),)}),
    )
    incident = replace(create_restart(obstacle=PORT_IN_USE), cluster_nodes=("n0", "n1"))
    pending = TwoRevisions(
        {"groups.blue.args.seed": 1}, {"nodes.d.address": "10.0.0.4", "spares": ["d"]}
    ).create_snapshot()
    return [loading, incident, pending]


def scrape_all_metrics():
    with tempfile.TemporaryDirectory() as directory:
        certificate = make_certs(Path(directory)).ca
        return [asyncio.run(_scrape(state, certificate)) for state in list_snapshots()]


async def _scrape(state, certificate):
    features = FeatureSet(nullcontext)
    notifier = SimpleNamespace(status=NotifyStatus(attempts={("ops", "sent"): 1}))
    features.add(create_feature(NotificationsFeature, notifier=notifier))
    features.add(create_feature(ReadAhead, weights={"serve": WeightStatus(1024, 512)}))
    metrics = Metrics(state.node_name, "1.0.0", lambda: state, [certificate], features.collect_metrics)
    metrics.count_leftovers("worker", "cache", "file", 1)
    metrics.observe_restarts([RestartStep("ready", 1.0, "serve")], state)
    for count in (1, 2):
        metrics.cache_history.add_sample(R0, "r1", CacheCounts(8 * count, count, 4 * count, count), 990.0 + count)
    usage = UsageRow("team", "m", [2, 8, 4, 11, 0, 1, 0])
    metrics.observe_relay([create_report(create_stream(), usage=[usage])])
    return metrics.render().decode()
