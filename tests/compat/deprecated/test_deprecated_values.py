"""Old JSON keys and metrics have the values that release 1140e47 itself reports for the same state."""

import copy
import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.fake_node_handle import BAD, R0, rank, snapshot, view
from tests.support.releases import FORMAT_1, build_release
from tests.support.waiting import scale
from yrnode.api.status import build_status
from yrnode.cli.status_tables import build_check_table
from yrnode.compat.deprecated import names
from yrnode.compat.deprecated.json_keys import add_deprecated_keys
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, NodeRegistration, OperatorRequest
from yrnode.model.event import EventType
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.identity import DaemonIdentity
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, DrainStatus, Role, RouterStatus
from yrnode.model.snapshot import Failure, WriteRejection
from yrnode.model.spec import CheckSpec
from yrnode.telemetry.metrics import Metrics

CAUSE = Cause(Reason.EXITED, "exited with code 3", "no memory")
BACKEND = BackendStatus(
    Backend(R0, "serve", "n0", Role.REGULAR, "http://a"), DesiredBackend(Desired.ABSENT, "starts")
)
STATE = snapshot(
    view("worker", Tier.CACHE, checks={"health": BAD}, last_failure=Failure(950.0, CAUSE), start_duration_s=1.5),
    view("router", Tier.ROUTER, ComponentState.STARTING),
    record=GroupRecord(7, GroupState.RUNNING, CAUSE, failures=2),
    node_checks={"log_dir": BAD},
    cluster=ClusterState(nodes={"n0": NodeRegistration("a", version="1"), "n1": NodeRegistration("b", version="1")}),
    cluster_nodes=("n0", "n1"),
    operator_requests={
        "n1": OperatorRequest(3, should_run=False, requested_by="n0", reason="repair", requested_at=5.0)
    },
    write_rejection=WriteRejection(980.0, "alarm NOSPACE", ("defrag",)),
    router=RouterStatus("vllm-router", "http://r", {"http://a": BACKEND}, ("http://b",)),
    drain=DrainStatus(990.0, 1290.0, deregistered=True, unfinished_requests=2, detail="two requests"),
)
STATE = replace(STATE, groups={"serve": replace(STATE.groups["serve"], nodes=("n0", "n1"))})
SENTENCES = re.compile(
    r"\.(reasons|components\.[^.]+\.reason|groups\.\w+\.(cause|waiting_for)|store\.frozen(_why)?)$"
)
"""They are for people, and were reworded."""


@pytest.fixture(scope="module")
def old_release():
    """Its status and its metrics."""
    bin_dir = build_release(FORMAT_1)
    script = Path(__file__).with_name("status_of_1140e47.py").read_text()
    argv = [bin_dir / "python", "-c", script]
    return json.loads(subprocess.check_output(argv, cwd=bin_dir.parent / "source", timeout=scale(110)))


def get_status(state=STATE):
    return json.loads(json.dumps(build_status(state, DaemonIdentity("n0", "lab", "9", 0.0), 1000.0, 2e9)))


def flatten(value, path=""):
    if isinstance(value, list) and value and isinstance(value[0], dict):
        value = dict(enumerate(value))
    if not isinstance(value, dict):
        return {path: type(value) if SENTENCES.search(path) else value}
    return {key: leaf for name, item in value.items() for key, leaf in flatten(item, f"{path}.{name}").items()}


def list_samples(text):
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def test_the_status_has_every_old_key_with_its_old_value(old_release):
    old = flatten(old_release[0])
    new = flatten(add_deprecated_keys("status", get_status()))
    assert {key: new.get(key, "missing") for key in old} == old
    assert old[".intents.n1.why"] == "repair"
    assert old[".peers.n1.differs"] == []


def test_the_keys_of_today_keep_their_values():
    status = get_status()
    before = copy.deepcopy(status)
    assert flatten(before).items() < flatten(add_deprecated_keys("status", status)).items()
    assert status == before


def test_every_old_series_matches_one_series_with_its_old_value(old_release):
    metrics = Metrics("n0", "9", lambda: STATE)
    metrics.count_leftovers("worker", "cache", "file", 3)
    metrics.observe_reconcile(0.002)
    samples = list_samples(metrics.render().decode())
    # The values of `reason` are those of today, and the daemon's own figures are those of another process.
    old = [s for s in list_samples(old_release[1]) if "reason" not in s.labels and "_daemon_" not in s.name]
    assert len(old) > 50
    for name, labels, value, *_ in old:
        assert [s.value for s in samples if s.name == name and labels.items() <= s.labels.items()] == [value], name


def test_old_and_new_metrics_of_a_component_can_be_joined():
    samples = list_samples(Metrics("n0", "9", lambda: snapshot(rank(R0))).render().decode())
    assert all(("tier" in s.labels) == ("plane" in s.labels) for s in samples)
    tokens = [s.labels for s in samples if s.name == "yrnode_cache_tokens_total"]
    assert {(labels["what"], labels["result"]) for labels in tokens} == {("hits", "hits"), ("queries", "queries")}
    meanings = {s.labels["meaning"] for s in samples if s.name == "yrnode_cache_meaning"}
    assert meanings >= {"worker-away", "connector-off", "local", "no-hits"}


def test_the_check_of_the_registration_has_its_old_name_too_and_is_shown_once():
    worker = view("worker", Tier.CACHE, checks={"registration": BAD})
    checks = (CheckSpec("registration", period_s=1.0, timeout_s=1.0),)
    state = snapshot(replace(worker, spec=replace(worker.spec, checks=checks)))
    found = add_deprecated_keys("status", get_status(state))["components"]["worker"]["checks"]
    assert found["key"]["verdict"] == found["registration"]["status"] == "fail"
    assert [row[0] for row in build_check_table(found).rows] == ["registration"]
    samples = list_samples(Metrics("n0", "9", lambda: state).render().decode())
    of_worker = {(s.name, s.labels.get("check")): s.value for s in samples if s.labels.get("component") == "worker"}
    assert of_worker["yrnode_check_verdict", "key"] == of_worker["yrnode_check_status", "registration"] == 0


def test_the_table_of_event_types_has_types_of_today_and_names_of_that_release():
    assert names.EVENT_TYPES.keys() <= {event_type.value for event_type in EventType}
    source = "".join(file.read_text() for file in (build_release(FORMAT_1).parent / "source/yrnode").rglob("*.py"))
    unknown = [old for old in names.EVENT_TYPES.values() if f'"{old.removeprefix("member-")}"' not in source]
    assert unknown == []
