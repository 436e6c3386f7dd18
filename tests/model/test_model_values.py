"""Causes and events as text and as JSON, and other values that all layers share."""

from __future__ import annotations

import dataclasses
import json
import weakref
from pathlib import Path

import pytest

from yrnode.config.group import Group
from yrnode.model.cause import FAILURE_REASONS, HOST_PROBLEMS, Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.derived import derive_once
from yrnode.model.errors import UsageError
from yrnode.model.event import Event, EventType
from yrnode.model.facts import ComponentView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.spec import CheckSpec, ComponentSpec

KILLED = Cause(Reason.EXITED, "was killed by SIGKILL", "exit status -9", "rank/serve/1", "b")


@pytest.mark.parametrize(
    ("cause", "target", "expected"),
    [
        (Cause(Reason.START, "first start"), "worker", "first start"),
        (KILLED, "serve", "rank/serve/1 on b was killed by SIGKILL"),
        (KILLED, "rank/serve/1", "killed by SIGKILL"),
        (Cause(Reason.GROUP, "restart requested by root"), "rank/serve/0", "restart requested by root"),
        (
            Cause(Reason.EXITED, "has been unreachable for 11 s", node="b"),
            "serve",
            "node b has been unreachable for 11 s",
        ),
        (Cause(Reason.CHECK_FAILED, "failed check kv", "", "worker"), "cache", "worker failed check kv"),
    ],
)
def test_a_cause_names_the_culprit_unless_it_is_the_target(cause: Cause, target: str, expected: str) -> None:
    assert cause.describe(target) == expected


def test_a_cause_as_text_has_its_detail() -> None:
    assert str(KILLED) == "rank/serve/1 on b was killed by SIGKILL (exit status -9)"
    assert str(Cause(Reason.START, "first start")) == "first start"


@pytest.mark.parametrize("reason", Reason)
def test_which_reasons_are_failures(reason: Reason) -> None:
    failures = {
        "exited",
        "check-failed",
        "hung",
        "start-timeout",
        "start-failed",
        "configuration",
        "wrong-datasystem",
        "data-corrupted",
        "etcd-membership",
        "etcd-data-lost",
        "ring-lost",
        "node-lost",
        "host-killed",
        "killed",
        "out-of-memory",
        "engine-fault",
        "service-failed",
        "model-collapsed",
    }
    cause = Cause(reason, "x")
    assert cause.is_failure is (reason.value in failures) is (reason in FAILURE_REASONS)
    assert cause.is_problem is (cause.is_failure or reason in HOST_PROBLEMS)


STOPPING = Event(7, 1.5, "worker", EventType.STOPPING, "check-failed", "failed check kv", "4 of 4 keys", "a1b2", 3)
READY = Event(8, 2.0, "yrnode", EventType.NODE_READY, "ready", "")


def test_an_event_as_a_line() -> None:
    assert STOPPING.format_line() == "worker stopping (generation 3): failed check kv [4 of 4 keys]"
    assert READY.format_line() == "yrnode ready"


def test_an_event_as_json_has_no_empty_fields() -> None:
    data = json.loads(json.dumps(STOPPING.to_dict()))
    assert data == {
        "seq": 7,
        "at": 1.5,
        "target": "worker",
        "type": "stopping",
        "reason": "check-failed",
        "message": "failed check kv",
        "detail": "4 of 4 keys",
        "instance": "a1b2",
        "generation": 3,
    }
    assert Event(**data) == STOPPING
    assert {"detail", "instance", "culprit"}.isdisjoint(READY.to_dict())
    assert Event(**READY.to_dict()) == READY


def test_a_usage_error_keeps_its_lines() -> None:
    error = UsageError("a: wrong", "b: wrong")
    assert (str(error), error.lines) == ("a: wrong\nb: wrong", ("a: wrong", "b: wrong"))


def test_group_states_are_in_order() -> None:
    assert GroupState.STOPPING.order < GroupState.RUNNING.order < GroupState.FAILED.order


def test_all_gates_and_no_other_checks_must_pass() -> None:
    checks = [CheckSpec(name, period_s=1, timeout_s=1, gate=name != "c") for name in "abc"]
    spec = ComponentSpec("x", "x", Tier.CACHE, ("true",), {}, Path("/d"), Path("/l"), checks=tuple(checks))

    def list_missing(passed: str) -> list[str]:
        histories = {name: CheckHistory(passed=name in passed) for name in "abc"}
        return ComponentView(spec, ComponentState.STARTING, 0.0, checks=histories).missing_gates

    assert list_missing("ac") == ["b"]
    assert not list_missing("ab")


def test_values_cannot_be_changed() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        STOPPING.seq = 9  # type: ignore[misc]


def test_a_check_that_has_not_run_is_unknown() -> None:
    history = CheckHistory()
    assert (history.passed, history.failing, history.last_result.status.value) == (False, False, "unknown")


# A derived value is computed once for each object, and ends with it.


@derive_once
def list_nodes(group: Group, least: int) -> set[str]:
    return {node for node, count in group.ranks.items() if count >= least}


def test_a_changed_copy_and_other_arguments_have_their_own_results() -> None:
    group = Group(ranks={"a": 1, "b": 2}, model="m")
    assert list_nodes(group, 1) is list_nodes(group, 1)
    assert list_nodes(group, 2) == {"b"}
    assert list_nodes(group.model_copy(update={"ranks": {"c": 1}}), 1) == {"c"}


def test_a_result_is_freed_with_its_object() -> None:
    group = Group(ranks={"a": 1}, model="m")
    result = weakref.ref(list_nodes(group, 1))
    assert result() == {"a"}
    del group
    assert result() is None
