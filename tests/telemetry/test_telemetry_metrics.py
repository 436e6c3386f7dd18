"""The metrics have their documented names and labels, and the values of the snapshot."""

import asyncio
import re
import subprocess
import time
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.fake_node_handle import BAD, snapshot, view
from tests.support.certs import make_certs
from tests.support.prometheus import PROMTOOL, needs_promtool
from tests.support.waiting import scale
from yrnode.explain.status import restart_timing
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import ClusterState, NodeRegistration
from yrnode.model.group import GroupKind, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.telemetry.metrics import Metrics

KILLED = Cause(Reason.EXITED, "was killed by SIGKILL")


@pytest.fixture
def metrics():
    state = snapshot(
        view("worker", Tier.CACHE, ComponentState.UNHEALTHY, checks={"health": BAD}),
        view("router", Tier.ROUTER, ComponentState.STARTING, checks={"health": CheckHistory()}),
        view("etcd", Tier.ETCD, exit_cause=KILLED),
        record=GroupRecord(7, GroupState.STOPPING, KILLED),
        node_checks={"log_dir": BAD},
        cluster=ClusterState(
            nodes={
                "n0": NodeRegistration("i0", version="1"),
                "n1": NodeRegistration("i1", version="2", protocol_version=0),
            },
            reports_by_group={
                "serve": {
                    "n0": PhaseReport(7, Phase.CLEAN),
                    "n1": PhaseReport(6, Phase.CLEAN),
                    "n2": PhaseReport(7, Phase.STOPPED),
                }
            },
        ),
    )
    serve = replace(state.groups["serve"], nodes=("n0", "n1", "n2"))
    state = replace(state, groups={"serve": serve})
    metrics = Metrics("n0", "1.2.3", lambda: state)
    metrics.count_restart("worker", "cache", Reason.EXITED)
    metrics.count_leftovers("worker", "cache", "file", 2)
    metrics.count_leftovers("worker", "cache", "file", 1)
    metrics.observe_reconcile(0.002)
    track_recovery(metrics)
    return metrics


def observe(metrics, known, current):
    known, steps = restart_timing.track_restarts(known, current)
    metrics.observe_restarts(steps, current)
    return known


def track_recovery(metrics):
    """A worker exited at 957.997, was stopped at 958 and is ready at 1000."""
    stopping = view(
        "worker",
        Tier.CACHE,
        ComponentState.STOPPING,
        since=958.0,
        exited_at=957.997,
        exit_cause=KILLED,
        stop_cause=KILLED,
        instance="a",
    )
    known = restart_timing.Timelines()
    for worker in (stopping, view("worker", Tier.CACHE, instance="b")):
        known = observe(metrics, known, replace(snapshot(worker), now=999.997))


def list_samples(metrics):
    families = text_string_to_metric_families(metrics.render().decode())
    return [s for family in families for s in family.samples]


def get_value(metrics, name, **labels):
    values = [
        s.value
        for s in list_samples(metrics)
        if s.name == f"yrnode_{name}" and all(s.labels.get(k) == v for k, v in {"node": "n0", **labels}.items())
    ]
    assert len(values) == 1, f"{name} {labels}: {values}"
    return values[0]


@pytest.mark.parametrize(
    ("name", "labels", "expected"),
    [
        ("component_ready", {"component": "rank/serve/0", "tier": "engine"}, 1),
        ("component_ready", {"component": "worker", "tier": "cache"}, 0),
        ("component_ready", {"component": "etcd", "tier": "etcd"}, 0),
        ("component_state", {"component": "worker", "tier": "cache", "state": "unhealthy"}, 1),
        ("component_state", {"component": "worker", "tier": "cache", "state": "ready"}, 0),
        ("component_restarts_total", {"component": "worker", "tier": "cache", "reason": "exited"}, 1),
        ("component_restarts_total", {"component": "worker", "tier": "cache", "reason": "check-failed"}, 0),
        ("component_restarts_total", {"component": "etcd", "tier": "etcd", "reason": "exited"}, 0),
        ("check_status", {"component": "rank/serve/0", "check": "health"}, 1),
        ("check_status", {"component": "worker", "check": "health"}, 0),
        ("check_status", {"component": "router", "check": "health"}, -1),
        ("check_duration_seconds", {"component": "etcd", "tier": "etcd", "check": "health"}, 0.25),
        ("group_generation", {"group": "serve"}, 7),
        ("group_state", {"group": "serve", "state": "stopping"}, 1),
        ("group_state", {"group": "serve", "state": "running"}, 0),
        ("leftovers_removed_total", {"component": "worker", "tier": "cache", "kind": "file"}, 3),
        ("component_should_run", {"component": "worker", "tier": "cache"}, 1),
        ("component_cause", {"component": "etcd", "tier": "etcd", "reason": "exited"}, 1),
        ("component_cause", {"component": "router", "tier": "router", "reason": "ready"}, 1),
        ("node_ready", {}, 0),
        ("node_check_status", {"check": "log_dir"}, 0),
        ("peer_up", {"peer": "n1"}, 1),
        ("peer_up", {"peer": "n2"}, 0),
        ("peer_differences", {"peer": "n1"}, 2),
        ("group_waiting_for_peer", {"group": "serve", "peer": "n0"}, 0),
        ("group_waiting_for_peer", {"group": "serve", "peer": "n1"}, 1),
        ("group_waiting_for_peer", {"group": "serve", "peer": "n2"}, 0),
        ("etcd_available", {}, 1),
        ("etcd_rejects_writes", {}, 0),
        ("reconcile_duration_seconds_count", {}, 1),
        ("reconcile_duration_seconds_bucket", {"le": "0.001"}, 0),
        ("reconcile_duration_seconds_bucket", {"le": "0.0025"}, 1),
        ("recovery_seconds_sum", {"group": "", "component": "worker", "tier": "cache", "phase": "ready"}, 42),
        ("recovery_seconds_bucket", {"group": "", "component": "worker", "phase": "detected", "le": "0.01"}, 1),
        ("recovery_seconds_bucket", {"group": "", "component": "worker", "phase": "detected", "le": "+Inf"}, 1),
        ("build_info", {"version": "1.2.3"}, 1),
    ],
)
def test_each_metric_has_the_value_of_the_snapshot(metrics, name, labels, expected):
    assert get_value(metrics, name, **labels) == expected


def test_every_series_has_a_node_and_every_component_one_state(metrics):
    samples = list_samples(metrics)
    assert all(s.labels["node"] == "n0" and s.name.startswith("yrnode_") for s in samples)
    assert [s.name for s in samples if "component" in s.labels and not s.labels.get("tier")] == []
    present = [s.labels["component"] for s in samples if s.name == "yrnode_component_state" and s.value]
    assert sorted(present) == ["etcd", "rank/serve/0", "router", "worker"]


@pytest.mark.parametrize(("kind", "tier"), [(GroupKind.SERVING, "engine"), (GroupKind.CACHE, "cache")])
def test_the_recovery_of_a_group_has_the_tier_of_its_members(kind, tier):
    name, members = ("serve", ("rank/serve/0",)) if kind is GroupKind.SERVING else ("cache", ("worker",))
    # A group that the snapshot lacks counts as removed, and has no series.
    metrics = Metrics("n0", "1", lambda: replace(snapshot(), group_layouts={name: GroupLayout(("n0",))}))
    known = restart_timing.Timelines()
    for n in (1, 2):
        state = snapshot(record=GroupRecord(n, GroupState.STOPPING, KILLED))
        known = observe(
            metrics,
            known,
            replace(state, groups={name: replace(state.groups["serve"], name=name, kind=kind, members=members)}),
        )
    assert get_value(metrics, "recovery_seconds_count", group=name, component="", tier=tier, phase="detected") == 1


def test_names_and_help_texts_follow_the_conventions(metrics):
    text = metrics.render().decode()
    families = list(text_string_to_metric_families(text))
    assert len(families) >= 10
    for family in families:
        assert re.fullmatch(r"yrnode_[a-z]+(_[a-z]+)*", family.name)
        assert len(family.documentation) > 20
        assert not family.name.endswith(("_count", "_sum", "_bucket", "_total", "_created"))
        if family.type == "histogram":
            assert family.name.endswith("_seconds")
    assert "_created" not in text
    assert re.search(r"^# TYPE yrnode_component_restarts_total counter$", text, re.M)


async def test_the_resources_of_the_daemon_are_measured(metrics, tmp_path):
    def measure():
        return [get_value(metrics, f"daemon_{name}") for name in ("tasks", "open_files", "resident_bytes")]

    tasks, files, resident = measure()
    task = asyncio.create_task(asyncio.sleep(60))
    with open(tmp_path / "one", "w"):
        more = measure()
    task.cancel()
    assert more[:2] == [tasks + 1, files + 1]
    assert 1e6 < resident < 1e10


def test_two_nodes_in_one_process_have_separate_metrics(metrics):
    other = Metrics("n1", "1", snapshot)
    assert {s.labels["node"] for s in list_samples(other)} == {"n1"}


def test_label_values_are_escaped():
    router = view('a"b\\c\nd', Tier.ROUTER)
    assert get_value(Metrics("n0", "1", lambda: snapshot(router)), "component_ready", component='a"b\\c\nd') == 1


@needs_promtool
def test_promtool_accepts_the_metrics(metrics):
    child = subprocess.run(
        [PROMTOOL, "check", "metrics"], input=metrics.render(), capture_output=True, timeout=scale(20), check=False
    )
    assert (child.returncode, child.stdout, child.stderr) == (0, b"", b"")


def test_readable_certificates_have_an_expiry_time(tmp_path):
    certs = make_certs(tmp_path)
    page = Metrics("n0", "1", snapshot, [certs.ca, tmp_path / "none"]).render().decode()
    name = "yrnode_certificate_expiry_timestamp_seconds"
    (line,) = [line for line in page.splitlines() if line.startswith(name)]
    assert line.startswith(f'{name}{{file="{certs.ca}",node="n0"}}')
    assert 1.9 * 86400 < float(line.split()[-1]) - time.time() <= 2 * 86400
