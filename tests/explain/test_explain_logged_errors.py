"""The errors in the logs of the ranks decide which one is the culprit, and what the operator is advised."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.incident_snapshots import cluster, fault, get_status, starting, stopping
from tests.policy.snapshots import ME, RANKS, view
from yrnode.explain.incidents import fault_reports
from yrnode.model.cause import Cause, Reason
from yrnode.model.incident import FaultReport, NodeTime
from yrnode.policy.ranks.error_causes import classify_rank_error

R = Reason
OWN, GLOO = "KeyError: 1", "RuntimeError: [gloo] Connection closed by peer"
TOO_LARGE = "RuntimeError: NPU out of memory"


def exited(node: str, at: float, error: str, reason: Reason = R.EXITED) -> FaultReport:
    cause = classify_rank_error(Cause(reason, "exited", error, RANKS[0]))
    report = fault_reports.find_fault(view(RANKS[0], exit_cause=cause, exited_at=at), cause, cluster())
    assert report is not None
    return move(report, node, at)


def logged(node: str, error: str, report: FaultReport | None = None) -> FaultReport | None:
    found = fault_reports.add_logged_error(view(RANKS[0], last_fault=report, ready_at=1.0), error, cluster())
    return found and move(found, node, report.at.wall if report else 95.0)


def move(report: FaultReport, node: str, at: float) -> FaultReport:
    return replace(report, cause=replace(report.cause, node=node), at=NodeTime(node, at))


HUNG, FAILED_CHECK = fault("n1", 95, R.HUNG, is_symptom=True), fault(ME, 70, R.CHECK_FAILED)
CULPRITS = {
    "a victim ends first": ((exited(ME, 70, GLOO), exited("n1", 90, OWN)), "certain: n1"),
    "a victim and a silent exit": ((exited(ME, 70, GLOO), exited("n1", 90, "")), "certain: n1"),
    "only victims": ((exited(ME, 70, GLOO), exited("n1", 90, GLOO)), "unknown: n0"),
    "an exception and a silent exit at once": ((exited(ME, 90, ""), exited("n1", 90, OWN)), "certain: n1"),
    "two exceptions": ((exited(ME, 90, OWN), exited("n1", 80, OWN)), "certain: n1"),
    "it only logs": ((exited(ME, 70, GLOO), logged("n1", OWN)), "certain: n1"),
    "it logs and hangs": ((fault(ME, 70, R.HUNG, is_symptom=True), logged("n1", OWN, HUNG)), "certain: n1"),
    "a check fails before an exception": ((FAILED_CHECK, exited("n1", 90, OWN)), "certain: n1"),
    "a victim fails a check": ((logged(ME, GLOO, FAILED_CHECK), fault("n1", 90, R.CHECK_FAILED)), "certain: n1"),
    "a kill": ((fault(ME, 90, R.KILLED, signal=9), logged("n1", OWN, HUNG)), "certain: n0"),
    "a killed rank is no victim": (
        (logged(ME, GLOO, fault(ME, 80, R.KILLED, signal=9)), exited("n1", 90, OWN)),
        "certain: n0",
    ),
}


@pytest.mark.parametrize(("ended", "expected"), CULPRITS.values(), ids=CULPRITS)
def test_the_text_of_a_log_precedes_the_order_in_time(ended: tuple[FaultReport, ...], expected: str) -> None:
    (found,) = get_status(cluster(stopping(ended[0]), ended=ended))["incidents"]
    assert f"{found['certainty']}: {', '.join(cause['node'] for cause in found['culprits'])}" == expected


def test_a_healthy_rank_that_has_lost_a_peer_reports_nothing() -> None:
    assert logged(ME, GLOO) is None


def test_a_report_with_an_error_replaces_the_earlier_one_and_is_not_dropped() -> None:
    group = fault_reports.add_reports(cluster().groups["serve"], FAILED_CHECK, *(fault(ME, at) for at in (1, 2, 3)))
    for old in (FAILED_CHECK, None):
        new = logged(ME, OWN, old)
        assert new is not None
        ended = fault_reports.replace_report(group, old, new).ended
        assert (ended[0], FAILED_CHECK in ended) == (new, False)


def advise(error: str, reason: Reason = R.START_FAILED, create: Any = stopping, **fields: Any) -> dict[str, Any]:
    report = exited(ME, 90, error, reason)
    record = replace(create(report), **{"failures": 1, **fields})
    return dict(get_status(cluster(record, ended=(report,)))["incidents"][0]["advice"])


@pytest.mark.parametrize("create", [stopping, starting])
@pytest.mark.parametrize("failures", [1, 5])
@pytest.mark.parametrize(
    ("error", "cure"),
    [
        (TOO_LARGE, "use more NPUs"),
        ("ValueError: 9 GiB KV cache is needed", "lower max-model-len"),
        ("RuntimeError: SetDevice, error code is 107001", "devices"),
        ("OSError: libatb.so: cannot open shared object file", "NNAL"),
        ("ImportError: a.so: cannot allocate memory in static TLS block", "install it"),
        ("ValueError: Model architectures ['A'] are not supported", "install releases"),
        ("RuntimeError: HCCL_BUFFSIZE is too SMALL", "raise HCCL_BUFFSIZE"),
        ("AssertionError: Decode KV pooling requires HDK 26.1.0 or later", "install the HDK"),
        (OWN, "fix the setting named in the exception"),
    ],
)
def test_a_start_that_no_restart_cures_asks_for_the_operator(
    error: str, cure: str, failures: int, create: Any
) -> None:
    advice = advise(error, create=create, failures=failures)
    assert (advice["action_needed"], advice["runbook"]) == (True, "A rank cannot start")
    assert cure in advice["text"]
    assert "keeps trying" in advice["text"]


@pytest.mark.parametrize(
    ("advice", "words"),
    [
        (advise(TOO_LARGE, R.EXITED), "if this repeats, lower gpu-memory-utilization"),
        (advise(TOO_LARGE, failures=0), "if this repeats"),
        (advise(GLOO), "the connection to another rank"),
        (advise(OWN, R.EXITED), "it restarts by itself"),
        (advise("ValueError: Free memory on device (1/64 GiB) is less than desired"), "holds the NPU"),
    ],
    ids=["while it serves", "after a restart by an operator", "a victim", "a request", "a busy device"],
)
def test_other_errors_need_no_operator(advice: dict[str, Any], words: str) -> None:
    assert (advice["action_needed"], words in advice["text"]) == (False, True), advice


def test_the_operator_is_asked_before_the_record_is_written() -> None:
    (found,) = get_status(cluster(ended=(exited(ME, 90, TOO_LARGE, R.START_FAILED),)))["incidents"]
    assert found["advice"]["runbook"] == "A rank cannot start"


@pytest.mark.parametrize("code", ["EJ0003", "EI0019"])
def test_a_port_of_hccl_is_a_port_in_use(code: str) -> None:
    advice = advise(f"RuntimeError: error code is 11; {code}: it failed")
    assert (advice["kind"], "HCCL_IF_BASE_PORT" in advice["text"]) == ("port-in-use", True)
