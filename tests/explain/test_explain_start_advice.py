"""The advice on a failed start does not blame settings that have served on the host."""

import re
from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import add_health, change_cluster, cluster, fault, get_status, stopping
from tests.policy.snapshots import ME, view
from yrnode.api.chinese_cards import ChineseCardWriter
from yrnode.explain.incidents.node_health import build_health
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Failure
from yrnode.model.group import GroupState
from yrnode.model.known_errors import KNOWN_ERRORS
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import RolloutState
from yrnode.model.start_history import StartHistory
from yrnode.policy.components import phase

SAME = StartHistory(compile_dir="/compiled")
REJECTED = fault(ME, reason=Reason.START_FAILED, error="start-rejected")


def advise(report, history=SAME, served_on=ME, **fields):
    s = cluster(stopping(report, **{"failures": 1, **fields}), ended=(report,))
    served = replace(s, start_histories={"serve": history})
    reports = dict(s.cluster.phase_reports("serve"))
    reports[served_on] = replace(phase.build_report(s.groups["serve"], served), ended=reports[served_on].ended)
    s = change_cluster(served if served_on == ME else s, reports_by_group={"serve": reports})
    return get_status(s)["incidents"][0]["advice"]


@pytest.mark.parametrize("node", [ME, "n1"])
@pytest.mark.parametrize("error", ["", *sorted(KNOWN_ERRORS.keys() - {"port-in-use"})])
def test_no_error_is_blamed_on_the_settings(error, node):
    text = advise(fault(node, reason=Reason.START_FAILED, error=error), served_on=node)["text"]
    assert f"has served on {node}" in text
    assert not re.search(r"\b(arguments|lower|raise|correct|set|fewer|env_from|switch off|disable)\b", text)


@pytest.mark.parametrize(
    "fields",
    [{"served_on": "n1"}, {"failures": 0, "rollout": RolloutState(returned_from="2-ab")}],
    ids=["another host", "another revision"],
)
def test_only_the_history_of_the_failed_start_counts(fields):
    text = advise(REJECTED, **fields)["text"]
    assert "these arguments" in text
    assert "has served" not in text


@pytest.mark.parametrize(
    ("history", "failed_starts", "english", "chinese"),
    [
        (SAME, 1, "was found; compiled files remain, as in /compiled", "/compiled"),
        (SAME, 2, "this start gets an empty directory", "本次启动"),
        (SAME, 3, "for compiled files failed", "也已失败"),
        (StartHistory(has_rebooted=True), 1, "has rebooted", "重启过"),
        (StartHistory(changes="/{model}"), 1, "changed since: /{model}", "/{model}"),
    ],
)
def test_it_names_what_has_changed_or_remained(history, failed_starts, english, chinese):
    advice = advise(fault(ME, reason=Reason.START_FAILED, failed_starts=failed_starts), history)
    assert english in advice["text"]
    assert chinese in ChineseCardWriter()._describe_advice(advice)


def test_a_command_line_that_was_accepted_before_needs_no_correction():
    advice = advise(
        fault(ME, reason=Reason.CONFIGURATION), StartHistory(changes="vllm 1 -> 2"), state=GroupState.FAILED
    )
    assert advice["action_needed"]
    assert "vllm 1 -> 2" in advice["text"]
    assert "cluster file" not in advice["text"]
    assert (advice["kind"], advice["commands"]) == ("configuration", ["yrnode apply", "yrnode rollout"])
    assert "恢复原状" in ChineseCardWriter()._describe_advice(advice)


def fail_worker(reason, state=ComponentState.FAILED):
    cause = Cause(reason, "exited with code 1")
    failure = {"last_failure": Failure(0.0, cause), "last_fault": fault(ME), "failure_count": 3}
    return view("worker", state, cause=cause, **failure)


@pytest.mark.parametrize("node", [ME, "n1"])
@pytest.mark.parametrize(
    ("reason", "state", "is_start"),
    [
        (Reason.CONFIGURATION, ComponentState.FAILED, True),
        (Reason.START_FAILED, ComponentState.BACKOFF, True),
        (Reason.START_TIMEOUT, ComponentState.FAILED, True),
        (Reason.EXITED, ComponentState.BACKOFF, False),
    ],
)
def test_the_failed_start_of_a_single_component_has_its_history(reason, state, is_start, node):
    s = cluster(None, fail_worker(reason, state), start_histories={"worker": StartHistory(has_rebooted=True)})
    if node != ME:
        s = add_health(cluster(), node, problems=build_health(replace(s, node_name=node)).problems)
    (problem,) = get_status(s)["problems"]
    text = problem["advice"]["text"]
    assert (f"has served on {node} before; the host has rebooted" in text) == is_start
    assert "cluster file" not in text


@pytest.mark.parametrize(
    ("served", "expected"), [("worker", "restore the previous state"), ("serve", "correct the cluster file")]
)
def test_a_group_that_waits_for_the_worker_gets_the_history_of_the_worker(served, expected):
    s = cluster(stopping(REJECTED, failures=1), fail_worker(Reason.CONFIGURATION), start_histories={served: SAME})
    text = get_status(s)["incidents"][0]["advice"]["text"]
    assert text.startswith(f"action needed: {expected}")
    assert ("has served" in text) == (served == "worker")
