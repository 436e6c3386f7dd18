"""What `yrnode status` says first, and how it summarizes many nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.api.fake_node_handle import R0, snapshot, view
from tests.cli.command_line import create_restarting_snapshot
from tests.growth import replicas
from yrnode.api.status import build_status
from yrnode.cli.status import format_text
from yrnode.cli.status_details import find_details
from yrnode.cli.status_summary import format_summary
from yrnode.cli.status_tables import format_tables, list_tables
from yrnode.cli.status_watch import list_states
from yrnode.model.cluster import NodeRegistration, OperatorRequest
from yrnode.model.facts import Connection, NodeAbsence, StartTimes
from yrnode.model.identity import DaemonIdentity
from yrnode.model.lifecycle import Tier
from yrnode.model.snapshot import Snapshot

pytestmark = pytest.mark.usefixtures("beijing_time")

NOON_UTC = 1_000_036_800.0
PAUSE = {"serve": OperatorRequest(3, paused=True, requested_by="n0", reason="new switch")}


def get_status(state: Snapshot, **changes: Any) -> dict[str, Any]:
    return build_status(replace(state, **changes), DaemonIdentity("n0", "lab", "9.9.9", 0.0), state.now, NOON_UTC)


def list_rows(status: dict[str, Any], title: str) -> list[str]:
    """The table whose first column has this title, with one space between the cells."""
    lines = [" ".join(line.split()) for line in format_text(status)]
    start = next((i for i, line in enumerate(lines) if line.startswith(title)), None)
    return [] if start is None else lines[start : [*lines, ""].index("", start)]


def test_a_serving_cluster_has_only_a_headline() -> None:
    status = get_status(snapshot())
    assert format_summary(status) == ["cluster lab: SERVING"]
    assert list_rows(status, "NODE") == []
    assert list_rows(status, "COMPONENTS OF n0")[1] == "etcd ready 1 min 40 s -"


def test_an_incident_has_cause_place_time_estimate_and_advice() -> None:
    status = get_status(create_restarting_snapshot(), start_times=StartTimes(groups={"serve": 180.0}))
    assert format_summary(status) == [
        "cluster lab: NOT SERVING for 12 s: serve is restarting",
        "",
        "  serve/2  rank/serve/1 on n1 exited with code 1",
        "           began at 19:59:48, 12 s ago; affects serve; expected ready in about 3 min",
        "           detail: ValueError: no block",
        f"           {status['incidents'][0]['advice']['text']}",
        "           on n1: yrnode logs rank/serve/1",
    ]
    assert list_states(status)["incident serve/2"].startswith("rank/serve/1 on n1 exited with code 1; no action")
    status["incidents"][0]["estimate_outdated"] = True
    assert "with the previous configuration" in format_summary(status)[3]


def test_without_a_measured_start_there_is_no_estimate() -> None:
    assert "expected" not in "".join(format_text(get_status(create_restarting_snapshot())))


def test_an_obstacle_is_shown_once_and_its_command_is_in_the_first_ten_lines() -> None:
    status = get_status(create_restarting_snapshot(), operator_requests=PAUSE)
    status["incidents"][0]["last_attempt"] = {"text": "rank/serve/0 on n0 hung", "detail": "no token"}
    lines = [line.strip() for line in format_summary(status)]
    assert len(lines) == 10
    assert lines[5:7] == [
        "last attempt: rank/serve/0 on n0 hung (no token)",
        "obstacle: serve: healing paused (new switch)",
    ]
    assert lines[8:] == [
        "command: yrnode resume serve",
        "runbook: YrnodePausedForLong (yrnode help yrnodepausedforlong)",
    ]


def test_hundreds_of_equal_problems_do_not_hide_another_one() -> None:
    absent = {f"m{i:03}": NodeAbsence(990.0, connection=Connection.NO_ANSWER) for i in range(200)}
    lines = format_summary(get_status(snapshot(), absent_nodes=absent, operator_requests=PAUSE))
    assert len(lines) < 20
    assert "199 more of this kind: m001, m002" in "".join(lines)
    assert "yrnode resume serve" in "".join(lines)


def test_hundreds_of_equal_nodes_are_one_row_after_those_that_differ() -> None:
    status = get_status(snapshot())
    status["nodes"] = {f"n{i}": dict(status["nodes"]["n0"]) for i in range(400)}
    status["nodes"]["n9"] = {"state": "absent", "phases": {"serve": "unknown"}, "problems": ["node-lost"]}
    status["peers"] = {"n7": {"differences": ["version 9.9.8"]}}
    assert list_rows(status, "NODE") == [
        "NODE STATE SERVE PROBLEMS",
        "n7 up ready differs: version 9.9.8",
        "n9 unreachable - -",
        "n0 and 397 more up ready -",
    ]


@pytest.mark.parametrize("stage", replicas.STAGES)
def test_the_tables_of_hundreds_of_groups_fit_on_a_screen(stage: str) -> None:
    status = replicas.create_status(replicas.make_replicas(stage, 256))()
    status["peers"] = {"n1": {"differences": []}}
    for number, group in enumerate(status["cluster_groups"].values()):
        group["generation"] = number if group["state"] == "ready" else group["generation"]
    status["cluster_groups"]["g40"]["state"] = "failed"
    lines = format_tables(*list_tables(status))
    assert len(lines) < 30
    assert max(map(len, lines)) < 120
    assert len(format_summary(status)[0]) < 250
    assert any(row.startswith("g40 failed") for row in list_rows(status, "GROUP")[:3])


def test_a_group_that_waits_for_hundreds_of_nodes_needs_one_line() -> None:
    status = get_status(create_restarting_snapshot())
    status["groups"]["serve"]["waiting_for"] = [f"n{i}" for i in range(300)]
    assert list_rows(status, "GROUP")[1] == "serve restarting 2 - n0, n1, n2, n3, n4, n5, n6, and 293 more"


def test_an_old_failure_is_shown_only_in_the_details() -> None:
    status = get_status(snapshot(view(R0, Tier.ENGINE)))
    failure = status["components"][R0]["last_failure"] = {"at": status["at"], "message": "hung", "detail": ""}
    assert list_rows(status, R0)[0].endswith("last failure at 20:00:00: hung")
    failure["at"] = "2001-09-08T12:00:00+00:00"
    assert "hung" not in list_rows(status, R0)[0]
    details = find_details(R0, status)
    assert details is not None
    assert "  last failure: at 2001-09-08 20:00:00: hung" in details.lines


def get_status_with_versions(versions: dict[str, str]) -> dict[str, Any]:
    state = snapshot()
    nodes = {name: NodeRegistration(name, version=version) for name, version in versions.items()}
    return get_status(state, cluster=replace(state.cluster, nodes=nodes))


def test_an_upgrade_shows_its_remaining_nodes() -> None:
    status = get_status_with_versions({"n0": "0.10.0", "n2": "0.9.0", "n1": "0.9.0"})
    assert [" ".join(line.split()) for line in format_summary(status)[-2:]] == [
        "version yrnode 0.9.0 on n1, n2; yrnode 0.10.0 on n0",
        "the upgrade waits for n1, n2; until then, yrnode apply refuses changed files",
    ]


def test_nodes_of_one_version_need_no_line() -> None:
    status = get_status_with_versions({"n0": "0.9.0", "n1": "0.9.0"})
    assert status["versions"]["nodes"] == {"0.9.0": ["n0", "n1"]}
    assert [line for line in format_summary(status) if "0.9.0" in line] == []
