"""The JSON of GET /status, which the command line, the web page and users' scripts read."""

import json
from dataclasses import replace

import pytest

from tests.api.fake_node_handle import BAD, R0, START, snapshot, view
from yrnode.api.status import build_status
from yrnode.cli.status import format_text
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import ClusterState, NodeRegistration, OperatorRequest
from yrnode.model.facts import Failure, NodeAbsence
from yrnode.model.group import GroupKind, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.identity import DaemonIdentity
from yrnode.model.lifecycle import ComponentState, Tier

IDENTITY = DaemonIdentity("n0", "lab", "9.9.9", 1_000_000_000.0)
KILLED = Cause(Reason.EXITED, "was killed by SIGKILL", "", "worker")
STOP = Cause(Reason.OPERATOR, "stopped by an operator", "uid 0")


def get_status(s, now=1000.0, wall=1_000_003_600.5):
    return json.loads(json.dumps(build_status(s, IDENTITY, now, wall)))


def test_the_keys_and_values_of_a_ready_node():
    status = get_status(snapshot())
    assert set(status) >= {"node", "cluster", "version", "components", "groups", "operator_requests"}
    assert (status["ready"], status["reasons"], status["peers"]) == (True, [], {})
    assert status["etcd"] == {
        "available": True,
        "since": "2001-09-09T02:45:40.500+00:00",
        "write_rejection": None,
        "postponed": [],
        "postponed_reason": "",
        "postponed_since": None,
    }
    etcd = status["components"]["etcd"]
    assert (etcd["tier"], etcd["state"], etcd["pid"], etcd["instance"]) == ("etcd", "ready", 11, "e1")
    assert (etcd["generation"], etcd["restarts"], etcd["since"]) == (0, 0, "2001-09-09T02:45:00.500+00:00")
    health = etcd["checks"]["health"]
    assert (health["status"], health["detail"], health["age_s"], health["duration_s"]) == ("ok", "200", 10.0, 0.25)
    group = status["groups"]["serve"]
    assert (group["generation"], group["state"], group["phases"]) == (1, "running", {"n0": "ready"})
    assert (group["cause"], group["waiting_for"]) == ("", [])


def test_ages_grow_while_the_snapshot_stays_the_same():
    etcd = get_status(snapshot(), now=1005.0)["components"]["etcd"]
    assert etcd["checks"]["health"]["age_s"] == 15.0
    assert etcd["since"] == "2001-09-09T02:44:55.500+00:00"


def test_a_check_that_has_not_run_has_no_age():
    status = get_status(snapshot(view("etcd", Tier.ETCD, ComponentState.STARTING, checks={"health": CheckHistory()})))
    check = status["components"]["etcd"]["checks"]["health"]
    assert (check["status"], check["detail"], check["age_s"]) == ("unknown", "not run yet", None)


GONE = Cause(Reason.STOPPED, "")
RESTART = Cause(Reason.OPERATOR, "restart worker by uid 0")
BACKOFF = Cause(Reason.EXITED, "was killed by SIGKILL; restart 1 of 5 in 0 s", "", "worker")
FAILING = Cause(Reason.CHECK_FAILED, "failed check health", "HTTP 503", "worker")
BLOCKED = Cause(Reason.LEFTOVERS, "port 1 is in use", "pid 7")
BAD_FLAG = Cause(Reason.CONFIGURATION, "bad flag", "", "worker")
C = ComponentState


@pytest.mark.parametrize(
    ("state", "facts", "node_facts", "reason"),
    [
        (C.BACKOFF, {"cause": BACKOFF}, {}, "killed by SIGKILL; restart 1 of 5 in 0 s"),
        (C.READY, {"exit_cause": KILLED}, {}, "killed by SIGKILL"),
        (
            C.STARTING,
            {"cause": START, "checks": {"health": CheckHistory()}},
            {},
            "first start; waits for check health",
        ),
        (C.UNHEALTHY, {"cause": FAILING}, {}, "failed check health (HTTP 503)"),
        (C.STOPPED, {"cause": None}, {"etcd_available": False}, "waits for "),
        (C.CLEANING, {"cleanup_blocker": BLOCKED}, {}, "port 1 is in use (pid 7)"),
        (
            C.STOPPED,
            {"cause": GONE, "stop_cause": RESTART, "exit_cause": KILLED},
            {"etcd_available": False},
            "restart worker by uid 0; waits for ",
        ),
        (C.STOPPING, {"cause": RESTART, "exit_cause": KILLED}, {}, "restart worker by uid 0"),
        (C.FAILED, {"cause": BAD_FLAG}, {}, "bad flag"),
    ],
)
def test_the_reason_is_the_current_cause(state, facts, node_facts, reason):
    status = get_status(snapshot(view("worker", Tier.CACHE, state, **facts), **node_facts))
    text = status["components"]["worker"]["reason"]
    assert text.startswith(reason)
    assert f"worker {state.value}: {text}" in status["reasons"]
    assert status["ready"] is False


def test_the_last_failure_is_shown_after_the_recovery():
    failure = Failure(950.0, replace(KILLED, detail="wait status 9"))
    status = get_status(
        snapshot(view("worker", Tier.CACHE, last_failure=failure, restart_count=1, start_duration_s=1.23456))
    )
    worker = status["components"]["worker"]
    assert worker["last_failure"] == {
        "at": "2001-09-09T02:45:50.500+00:00",
        "reason": "exited",
        "message": "killed by SIGKILL",
        "detail": "wait status 9",
    }
    assert (worker["restarts"], worker["start_duration_s"]) == (1, 1.235)
    assert status["ready"] is True


def test_a_node_is_ready_without_a_component_that_an_operator_has_stopped():
    stopped = {"cause": GONE, "stop_cause": STOP, "exit_cause": KILLED, "should_run": False, "stop_request": STOP}
    status = get_status(snapshot(view("router", Tier.ROUTER, C.STOPPED, **stopped)))
    assert status["ready"] is True
    assert status["components"]["router"]["reason"] == "stopped by an operator (uid 0)"
    assert status["components"]["router"]["should_run"] is False


def test_a_node_whose_groups_are_all_stopped_is_not_ready():
    s = snapshot()
    stopped = {n: replace(c, should_run=False, state=C.STOPPED) for n, c in s.components.items()}
    groups = {n: replace(g, should_run=False) for n, g in s.groups.items()}
    status = get_status(replace(s, components=stopped, groups=groups))
    assert (status["ready"], len(status["reasons"])) == (False, 1)
    assert status["groups"]["serve"]["phases"] == {"n0": "stopped"}
    assert status["groups"]["serve"]["waiting_for"] == ["an operator"]


def test_a_node_that_shuts_down_is_not_ready():
    status = get_status(snapshot(shutting_down=True))
    assert (status["ready"], status["reasons"]) == (False, ["yrnode is shutting down"])


def test_what_a_stopping_group_waits_for():
    killed = Cause(Reason.EXITED, "exited with code 1", "EngineCore died", "rank/serve/1")
    components = (
        view(R0, Tier.ENGINE, C.CLEANING, cleanup_done=True, generation=1),
        view("rank/serve/1", Tier.ENGINE, C.STOPPING, generation=1),
        view("worker", Tier.CACHE, C.STARTING, checks={"health": BAD}),
    )
    record = GroupRecord(2, GroupState.STOPPING, killed, 1, 3.25)
    s = snapshot(*components, record=record, cluster=ClusterState(9, "uuid"))
    group = get_status(s)["groups"]["serve"]
    assert (group["generation"], group["state"], group["phases"]) == (2, "stopping", {"n0": "stopping"})
    assert group["waiting_for"] == ["backoff (3.2 s)", "rank/serve/1 (stopping)", "worker (starting)"]


def test_a_cache_group_without_an_enabled_worker_waits_for_one():
    s = snapshot(cluster=ClusterState(9, "uuid", reports_by_group={"cache": {"n0": PhaseReport(1, Phase.STOPPED)}}))
    record = GroupRecord(1, GroupState.STOPPING, START)
    cache = replace(s.groups["serve"], name="cache", kind=GroupKind.CACHE, members=(), record=record)
    (awaited,) = get_status(replace(s, groups={**s.groups, "cache": cache}))["groups"]["cache"]["waiting_for"]
    assert "worker" in awaited


def test_other_nodes_and_their_differences():
    reports = {
        "n1": PhaseReport(1, Phase.READY),
        "n2": PhaseReport(1, Phase.STARTING),
    }
    cluster = ClusterState(
        9,
        "uuid",
        reports_by_group={"serve": reports},
        nodes={
            "n0": NodeRegistration("a", version="1.0"),
            "n1": NodeRegistration("b", version="1.0"),
            "n2": NodeRegistration("c", version="1.1", api_address="10.0.0.2:8470"),
        },
    )
    s = snapshot(cluster=cluster, absent_nodes={"n3": NodeAbsence(990.0)})
    s = replace(s, groups={"serve": replace(s.groups["serve"], nodes=("n0", "n1", "n2", "n3"))})
    status = get_status(s)
    group, peers = status["groups"]["serve"], status["peers"]
    assert group["phases"] == {"n0": "ready", "n1": "ready", "n2": "starting", "n3": "unknown"}
    assert group["waiting_for"] == ["n2 (starting)", "n3 has not reported for generation 1"]
    assert [(name, peer["up"]) for name, peer in peers.items()] == [("n1", True), ("n2", True), ("n3", False)]
    assert (len(peers["n1"]["differences"]), len(peers["n2"]["differences"])) == (0, 1)
    assert peers["n3"]["absent_since"].startswith("20")
    unsynced = get_status(replace(s, cluster_synced=False))
    assert [peer["up"] for peer in unsynced["peers"].values()] == [None, None, None]


def test_a_failed_group_waits_for_an_operator():
    record = GroupRecord(3, GroupState.FAILED, Cause(Reason.CONFIGURATION, "bad flag", "rc 2", R0))
    group = get_status(snapshot(record=record))["groups"]["serve"]
    assert group["waiting_for"] == ["an operator: yrnode restart serve"]


def test_requests_that_keep_something_from_running():
    requests = {
        "all": OperatorRequest(3, paused=True, requested_by="n1", reason="new switch", requested_at=1_000_003_000.0),
        "n2": OperatorRequest(5, should_run=False, requested_by="n2", reason="repair", requested_at=1_000_000_000.0),
        "serve": OperatorRequest(9, requested_by="n0", reason="start serve by root"),
    }
    status = get_status(replace(snapshot(), operator_requests=requests, cluster_nodes=("n0", "n1", "n2")))
    assert {name: request["paused"] for name, request in status["operator_requests"].items()} == {
        "all": True,
        "n2": False,
    }
    text = "\n".join(format_text(status))
    assert "new switch" in text
    assert "repair" in text


def test_unavailable_etcd_is_shown_with_the_postponed_work():
    dead = view(R0, Tier.ENGINE, C.READY, generation=1, exit_cause=replace(KILLED, component=R0))
    away = {"etcd_available": False, "etcd_status_since": 950.0, "cluster_synced": False}
    status = get_status(snapshot(dead, view("worker", Tier.CACHE), **away))
    etcd = status["etcd"]
    assert etcd["postponed_reason"]
    assert etcd["postponed_since"] == etcd["since"] == "2001-09-09T02:45:50.500+00:00"
    assert any("serve" in line and "killed by SIGKILL" in line for line in etcd["postponed"])
    text = "\n".join(format_text(status))
    assert all(line in text for line in (etcd["postponed_reason"], etcd["postponed"][-1]))
